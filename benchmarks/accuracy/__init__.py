"""Predictions of the simulator and of `offbeat plan`, compared with reference values."""
