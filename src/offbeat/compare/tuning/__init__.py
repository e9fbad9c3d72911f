"""Search for each row's learning rate, and describe its trials and final runs as tasks.

Start with `search.py`.
"""
