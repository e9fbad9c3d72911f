"""The individual benchmarks that `real.py` runs."""
