"""Fit a study to a user's project: its variables, parts, problem and cost.

Start with `own_problem.py`.
"""
