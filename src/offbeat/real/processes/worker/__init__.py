"""One process of a real run.

Start with `child_process.py`.
"""
