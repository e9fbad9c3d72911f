"""Read results from whatever the user passes: runs, results, directories and lists of these.

Start with `sources.py`.
"""
