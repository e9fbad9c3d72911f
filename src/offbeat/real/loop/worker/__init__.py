"""Workers that span several ranks.

Start with `layout.py`.
"""
