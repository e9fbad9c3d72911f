"""The coordinator, which starts, monitors, checkpoints and ends a real run.

Three objects hold its state: `RunState`, `Members` (the processes) and `Checkpointer`.

Start with `processes.py`, then read `Coordinator.run`.
"""
