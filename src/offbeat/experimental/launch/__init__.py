"""Run an unchanged `DistributedDataParallel` script with an offbeat method: `offbeat launch`.

The command describes the job in the environment. In every Python process that inherits it,
`boot/sitecustomize.py` installs `hooks` once the script has imported torch. The hooks report DDP
wrappers and optimizers to a `Session`, which passes them to `distribute`, or to a `PlainSession`,
which lets DDP do the training.

Start with `session.py`.
"""
