"""Decide whether two pieces of work have the same code and data."""
