#!/bin/bash
# Run a training script under SLURM with one rank per task:
#
#     sbatch examples/train.sbatch examples/train.py
#
#SBATCH --job-name=offbeat
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=4
#SBATCH --cpus-per-task=2
#SBATCH --time=01:00:00
set -euo pipefail
: "${1:?usage: sbatch train.sbatch SCRIPT [ARGUMENTS]}"

MASTER_ADDR=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | sed -n 1p)
export MASTER_ADDR
export MASTER_PORT=${MASTER_PORT:-$((20000 + SLURM_JOB_ID % 10000))}
export OMP_NUM_THREADS=${SLURM_CPUS_PER_TASK:-1}

# Each task gets the variables that torchrun would set, so scripts written for it run unchanged.
# In SLURM 22.05 and 23.02, srun does not inherit the job's --cpus-per-task.
srun --kill-on-bad-exit=1 --cpus-per-task="$OMP_NUM_THREADS" bash -c \
    'RANK=$SLURM_PROCID LOCAL_RANK=$SLURM_LOCALID WORLD_SIZE=$SLURM_NTASKS exec python "$@"' task "$@"
