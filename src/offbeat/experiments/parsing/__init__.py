"""Turn options and config files into validated settings. `experiments.config` builds from them.

Start with `assignments.py`.
"""
