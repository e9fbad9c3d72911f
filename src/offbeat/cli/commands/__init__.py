"""The subcommands of `offbeat`.

Start with `simulate.py`.
"""
