"""Experiments: their configuration and results, the simulator, and runs as real processes."""
