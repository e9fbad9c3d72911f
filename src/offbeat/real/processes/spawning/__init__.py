"""Start the processes of a run, on this machine or through an agent on another.

Start with `spawning.py`.
"""
