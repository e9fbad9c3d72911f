"""The speed of the simulator, compared with plain PyTorch loops."""
