"""The options with which the machines of `run`, `launch` and `store` reach and trust each other."""

from __future__ import annotations

import os
from pathlib import Path

from ...real.rendezvous.access import SECRET_VARIABLE, Access, read_secret, read_tls
from ...real.transport.wire.tls import TLS
from ..errors import UsageError, usage_errors

OPTION_HELP = {
    "secret": "File containing the shared authentication secret, or - for the first line of "
    f"stdin. Defaults to the {SECRET_VARIABLE} environment variable.",
    "tls": "Directory containing cert.pem, key.pem and ca.pem. Enables mutual TLS authentication "
    "and encryption. Defaults to OFFBEAT_TLS.",
    "port": "Port to listen on, or a range such as 29600-29607 with one port per rank of this "
    "machine. Defaults to OFFBEAT_PORT, or any free port.",
    "advertise": "HOST or HOST:PORT at which other machines reach this one, such as its public "
    "address behind NAT. Defaults to OFFBEAT_ADVERTISE.",
}


def shared_secret(file: str | None) -> bytes:
    """Return the run's secret. Raises UsageError if it is missing, short or not private."""
    with usage_errors():
        secret = read_secret(file, "--secret")
    if secret is None:
        raise UsageError(
            "a multi-machine run requires a shared secret: pass --secret FILE or set "
            f"{SECRET_VARIABLE}, for example to the output of `openssl rand -hex 32`"
        )
    return secret


def read_certificates(folder: str | None) -> TLS | None:
    """Return the certificates in a folder. Raises UsageError if one is missing or unusable."""
    with usage_errors():
        return read_tls("--tls", folder)


def export_to_environment(**options: str | None) -> None:
    """Check the access options, and set OFFBEAT_SECRET, OFFBEAT_TLS etc. for child processes."""
    access = read_access_options(**options)
    # The option names a file, but the variable holds the secret itself.
    if options.pop("secret") is not None and access.secret is not None:
        os.environ[SECRET_VARIABLE] = access.secret.decode()
    if (folder := options["tls"]) is not None:
        options["tls"] = str(Path(folder).expanduser().absolute())
    os.environ.update({f"OFFBEAT_{k.upper()}": v for k, v in options.items() if v is not None})


def read_access_options(**options: str | None) -> Access:
    """Read the access options, or their environment variables. Raises UsageError if invalid."""
    with usage_errors():
        return Access.of(**options, dashes="--")
