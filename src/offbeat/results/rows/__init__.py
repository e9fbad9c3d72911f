"""The rows of a comparison: their settings, targets, runs and failures.

Start with `entries.py`.
"""
