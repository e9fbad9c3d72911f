"""The startup arguments of a worker process."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from ....experiments.identity.sent_variables import SentVariables
from ....training.shared_parameters import MappedParameters
from ...transport.wire.tls import TLS
from .budget_tokens import BudgetTokens


@dataclass(frozen=True, kw_only=True)
class Assignment:
    """The settings, other than the experiment, that a child needs before it connects.

    Args:
        host: The index of the process in the run.
        journals: The directory in which to record the run for `replay`, or None.
        listen: The addresses on which the process listens.
        coordinator: The coordinator's address.
        tokens: The shared budget counter of a single-machine run. If None, the coordinator grants
            budget tokens.
        scratch: A directory to remove if the parent process exits.
        tls: Certificates for connections between machines.
        replaces: Whether a failed process that the method requires is restarted.
        shared: The parameters, if the method shares them between workers.
        replica: A single copy of the parameters, if the method keeps them identical on all workers.
        chaos: The await at which the process kills itself; see `offbeat.testing.chaos`.
        local_rank: The index of the process on its machine, which selects its GPU.
        incarnation: The number of earlier processes with the same host index.
        definitions: The user's classes and functions whose checksums the process reports.
        variables: The caller's values of the user's small variables.
        steps: The `expected_steps`, if this process checks them.
    """

    host: int
    listen: tuple[str, ...]
    coordinator: str
    secret: bytes
    journals: Path | None
    tokens: BudgetTokens | None = None
    scratch: Path | None = None
    tls: TLS | None = None
    replaces: bool = False
    shared: MappedParameters | None = None
    replica: MappedParameters | None = None
    chaos: str | None = None
    local_rank: int = 0
    incarnation: int = 0
    definitions: tuple[str, ...] = ()
    variables: SentVariables = field(default_factory=SentVariables)
    steps: tuple[float, ...] = ()
