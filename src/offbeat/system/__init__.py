"""Operating system services: cores, processes, signals and memory.

Start with `workers.py`.
"""
