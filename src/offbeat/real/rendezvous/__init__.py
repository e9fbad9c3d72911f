"""How the processes of a job find and authenticate each other: launchers, stores, credentials.

Start with `rendezvous.py`.
"""
