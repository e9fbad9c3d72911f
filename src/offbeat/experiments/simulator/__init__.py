"""The deterministic simulator and its network model."""
