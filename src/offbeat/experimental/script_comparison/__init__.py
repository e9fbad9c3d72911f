"""Compare methods on the user's DDP script: run it locally, and predict its time on a cluster.

Start with `comparison.py`.
"""
