"""Journals of real processes, and the executors that replay them.

Start with `journal.py`.
"""
