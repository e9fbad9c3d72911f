"""Socket protocol: addresses, framing, authentication and TLS."""
