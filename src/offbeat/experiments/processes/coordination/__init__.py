"""The coordinator, which starts, monitors, checkpoints and ends a real run.

Three objects hold its state: `RunState`, `Members` (the processes) and `Checkpointer`. To follow a
run, start at `processes.run_processes` and then read `Coordinator.run`.
"""
