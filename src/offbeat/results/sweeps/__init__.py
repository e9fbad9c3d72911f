"""The rows of a sweep, and their tables and figures.

Start with `row.py`.
"""
