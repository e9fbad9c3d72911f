"""Point-to-point transport between the processes of a real run.

Start with `transport.py`.
"""
