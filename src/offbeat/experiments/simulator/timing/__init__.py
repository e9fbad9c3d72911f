"""Timing of model size, worker-side work and overlap, used if `Cluster.timed` is true."""
