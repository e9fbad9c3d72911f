"""Workers whose ranks each hold the whole model.

Start with `trainer.py`.
"""
