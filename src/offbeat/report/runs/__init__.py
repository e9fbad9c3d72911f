"""Find, name, rank and chart the runs that a report or an export shows.

Start with `curves.py`.
"""
