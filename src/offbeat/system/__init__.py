"""Operating system services: cores, processes, signals and memory."""
