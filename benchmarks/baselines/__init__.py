"""Benchmark baselines, each used as its documentation recommends."""
