"""Run an unchanged `DistributedDataParallel` script with an offbeat method: `offbeat launch`.

The command describes the job in the environment. In every Python process that inherits it,
`boot/sitecustomize.py` installs `hooks` once the script has imported torch. The hooks report DDP
wrappers and optimizers to a `Session`, which passes them to `distribute`, or to a `PlainSession`,
which lets DDP do the training.

The method takes over in the first training step. It ends at `destroy_process_group()`, at exit, or
when the Hugging Face `Trainer` or Lightning has finished training. These events interrupt it:

- A machine pauses. The job waits for up to `--timeout`, while asynchronous methods keep training.
- A rank is lost, and restarts remain. All ranks stop and restart, under every method.
- A rank is lost without restarts. All ranks stop, unless the method tolerates that. Then torchrun
  stops only those that share its launcher. The script's next collective fails, as under DDP. With
  Gloo, `--save-consensus` still writes the consensus of the remaining ranks.
- A signal handler exits, even with code 0. The rank waits for no other, and saves no consensus.
- The launcher gets Ctrl-C or SIGTERM. It passes the signal on, and exits with code 130.

Start with `session.py`.
"""
