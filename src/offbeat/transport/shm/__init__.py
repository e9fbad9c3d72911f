"""Shared-memory queues and buffers between the processes of one machine."""
