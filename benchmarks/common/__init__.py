"""Shared benchmark code: process groups, workloads, measurement and reporting."""
