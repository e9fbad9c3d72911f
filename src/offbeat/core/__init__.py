"""The interface that methods are written against: nodes, messages and the trace.

Start with `method.py`.
"""
