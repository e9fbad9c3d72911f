"""One call of `step()`: from `.grad`, through the method, to the next parameters.

Start with `stepping.py`.
"""
