"""The fault-injection suite. `__main__.py` lists its scenarios."""
