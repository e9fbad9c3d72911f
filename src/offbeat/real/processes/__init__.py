"""`offbeat.run`: an experiment as real processes, with a coordinator that starts them.

Start with `coordination/processes.py`.
"""
