"""Journals, checkpoints and replay."""
