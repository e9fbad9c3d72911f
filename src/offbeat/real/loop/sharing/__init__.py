"""Let fast ranks do more of a loop's work.

Start with `loop.py`, then read `steps.py` and `batches.py`.
"""
