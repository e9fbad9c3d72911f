"""The manifest and tables of a comparison. `grid.store` has its runs.

Start with `directory.py`.
"""
