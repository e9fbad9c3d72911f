"""Timing of model sizes, workers' non-gradient work and overlap, used if `Cluster.timed` is set.

Start with `sizes.py`.
"""
