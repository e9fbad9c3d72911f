"""Socket protocol: addresses, framing, authentication and TLS.

Start with `framing.py`.
"""
