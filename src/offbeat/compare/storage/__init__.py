"""Save, grow and read the directory of a comparison.

Start with `directory.py`.
"""
