"""Helpers that depend on nothing else in the package.

Start with `files.py`.
"""
