"""The deterministic simulator and its network model.

Start with `simulation.py`.
"""
