"""The control protocol between the ranks of a `distribute` job.

Start with `rank_host.py`.
"""
