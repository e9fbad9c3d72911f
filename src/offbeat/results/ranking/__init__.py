"""The result of a comparison, with its table, its answer and the estimates behind them.

Start with `results.py`.
"""
