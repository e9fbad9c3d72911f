"""Time and memory of offbeat, measured beside a baseline."""
