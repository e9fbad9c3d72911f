#!/bin/sh
# Five classic questions about one small model, each of which ends in a figure.
# docs/tutorials/course-project.ipynb asks such questions in Python.
#
# Run `sh examples/five_experiments.sh` in a clone, or paste the commands into any shell. To study
# your own model, edit examples/model.py, and then the learning rates and the training loss below.
set -e

# 1. Does delay regularize?
#
# Apply each gradient several steps late, and stop every run at the same training loss. If runs do
# not reach that loss, raise it or the epochs. SGD on one worker is ordinary training.
# For each difference and its interval, call
# offbeat.effect("runs/delay", "delay", on=["loss", "parameter_norm"]) in Python.
# Figure: runs/delay/export/sweep-loss-parameter_norm.png
offbeat sweep --problem examples/model.py:make --method SGD --workers 1 --optimizer.lr 0.1 --budget.train_loss 0.2 --budget.epochs 30 --over delay=0,2,4,8 --over seed=0,1,2 --out runs/delay
offbeat export runs/delay --format png --metrics loss+parameter_norm

# To ask the same with real processes, run the next command without its "#". It compares one worker
# with four equal ones, and with four of which one is eight times slower. DispatchedAsyncSGD gives
# them all the same minibatches, and --inject slows each gradient to the cluster's time. Read the
# result with offbeat.effect("runs/real-delay", "cluster", on=["loss", "train_loss"]). If the
# training losses differ as much as the test losses, the gap may come from where the runs stopped.
#
# offbeat sweep --real --inject --problem examples/model.py:make --method DispatchedAsyncSGD --optimizer.lr 0.1 --budget.train_loss 0.2 --budget.epochs 30 --over seed=0,1,2 --over "cluster={workers: 1},{workers: 4},{workers: 4, slow: {0: 8}}" --out runs/real-delay

# 2. Does a ring find a flatter minimum than a complete graph?
#
# StochasticGradientPush averages after its step, so on a complete graph it equals all-reduce.
# DPSGD does not, because it steps after averaging. A lower eigenvalue means a flatter minimum.
# Figure: runs/sharpness/export/2-top-hessian-eigenvalue.png
offbeat sweep --problem examples/model.py:make --method StochasticGradientPush --workers 8 --optimizer.lr 0.5 --budget.train_loss 0.2 --budget.epochs 30 --over method.topology=Ring,Complete --over seed=0,1,2 --out runs/graphs
offbeat analyze runs/graphs --measures eigenvalues --out runs/sharpness
offbeat export runs/sharpness --format png

# 3. Do my model's updates collide under Hogwild!?
#
# The command prints the share of each tensor's writes that collide. --step is the learning rate.
# Figure: runs/collisions/updates.png
offbeat hogwild examples/model.py:make --workers 2 8 --epochs 2 --step 0.1 --out runs/collisions

# 4. Which delays and learning rates train?
#
# Some runs diverge, and the sweep reports them as failed. Add --over optimizer.momentum=0,0.9 to
# get a panel for each momentum.
# Figure: runs/grid/export/sweep-heatmap.png
offbeat sweep --problem examples/model.py:make --method SGD --workers 1 --budget.epochs 5 --over delay=0,2,8,32 --over optimizer.lr=0.03,0.1,0.3,1,3 --out runs/grid
offbeat export runs/grid --format png --kind heatmap

# 5. LARS or LAMB for a large batch?
#
# --varying tunes the learning rate for each optimizer and batch size, at equal epochs.
# --target accuracy reports the epochs to the highest accuracy that all runs reach.
# Figure: runs/batches/final-accuracy.png
offbeat compare SGD --problem examples/model.py:make --workers 1 --budget.epochs 5 --target accuracy --tune grid --num_seeds 3 --varying "optimizer=LARS(adapt=all),LAMB" --varying problem.batch_size=32,128,512 --out runs/batches
