"""Features that may still change. Only the command line imports them.

Start with `launch/session.py`.
"""
