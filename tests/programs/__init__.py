"""Users' programs, drawn at random, and the relations that their results must satisfy.

A program has one value of each trait in `traits.py`. When you fix a fault, add its trigger there,
so that it is crossed with everything else. `python -m tests.programs` checks all relations.
"""
