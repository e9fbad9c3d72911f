"""The settings of an experiment: how they are given, checked, saved and recognized again.

Start with `experiment.py`.
"""
