"""`offbeat store HOST:PORT`: serve the key-value store of a job in which any rank may fail.

The ranks find each other through this store. If rank 0 hosted it, it would fail with that rank.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from ...real.rendezvous.access import default_secret_file
from ...real.rendezvous.private_store import StoreServer
from ...real.rendezvous.store import serve_store
from ...util.errors import RunError
from ...util.notices import say
from ..errors import UsageError
from ..machines.credentials import OPTION_HELP, read_access_options
from ..parsers import command_parser, parse_command


def store(options: Sequence[str]) -> int:
    """Run `offbeat store` until it is interrupted."""
    parser = command_parser("store")
    parser.add_argument(
        "address",
        type=str,
        help="HOST:PORT to listen on: the ranks' MASTER_ADDR and MASTER_PORT. Behind NAT, use the "
        "private address or 0.0.0.0. Beyond loopback, the store requires a secret, by default "
        "~/.config/offbeat/secret.",
    )
    for name in ("secret", "tls"):
        parser.add_argument(f"--{name}", type=str | None, help=OPTION_HELP[name])
    parsed = parse_command(parser, options)
    address: str = parsed.address
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or int(port) > 65535:
        raise UsageError(f"the address is {address!r}; it must be HOST:PORT, such as node0:29500")
    access = read_access_options(secret=parsed.secret, tls=parsed.tls)
    try:
        server = serve_store(host.strip("[]"), int(port), access)
    except (OSError, UnicodeError) as error:
        raise UsageError(
            f"cannot listen at {address}: {error}; use an address of this machine and a free port"
        ) from error
    except RunError as error:
        raise UsageError(str(error)) from error
    if access.secret is None and isinstance(server, StoreServer):
        say(f"the ranks need the secret in {default_secret_file()}; copy it to their machines")
    print(f"listening at {host}:{server.port}", flush=True)
    try:
        while True:
            time.sleep(3600)
    except KeyboardInterrupt:
        return 0
