"""Reductions over the current workers, for methods with `min_workers`.

Start with `quorum.py`.
"""

from .quorum import COORDINATOR, Quorum, Request, Verdict
from .worker import Evicted, Participant, PeerState

__all__ = ["COORDINATOR", "Evicted", "Participant", "PeerState", "Quorum", "Request", "Verdict"]
