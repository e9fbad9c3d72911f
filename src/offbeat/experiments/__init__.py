"""Experiments, their configuration files and their saved results."""
