"""`distribute` for methods with `min_workers`: ranks may fail and rejoin.

Start with `member.py`.
"""
