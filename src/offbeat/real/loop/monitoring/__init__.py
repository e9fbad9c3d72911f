"""Measure each worker's steps, and collect them on rank 0.

Start with `monitor.py`.
"""
