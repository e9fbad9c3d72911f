"""The coroutine scheduler that all runtimes share.

Start with `scheduler.py`.
"""
