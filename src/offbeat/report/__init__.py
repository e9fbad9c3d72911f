"""Tables, plots, HTML reports and trace exports.

Start with `kinds.py`.
"""
