"""Read and write tables, YAML and text, whatever program saved them.

Start with `tables.py`.
"""
