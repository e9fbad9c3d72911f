"""Shared-memory queues and buffers between the processes of one machine.

Start with `queues.py`.
"""
