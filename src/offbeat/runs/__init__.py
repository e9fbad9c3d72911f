"""The result of one run: its metrics, files, outcome, notes and name.

Start with `run.py`.
"""
