"""Options of `offbeat run` for several machines and for resuming.

Start with `options.py`.
"""
