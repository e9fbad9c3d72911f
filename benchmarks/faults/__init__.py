"""The fault-injection scenarios of `chaos.py`."""
