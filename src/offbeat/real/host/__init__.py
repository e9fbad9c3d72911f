"""Run nodes in a real process, on top of the transport. `run` and `distribute` share this.

Start with `host.py`.
"""

from .host import Host as Host
