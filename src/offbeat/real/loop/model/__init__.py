"""Adapters between the user's module and optimizer and a node's flat parameter vector.

Start with `binding.py`.
"""
