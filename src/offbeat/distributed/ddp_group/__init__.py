"""Workers whose ranks each hold the whole model."""
