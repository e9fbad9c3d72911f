"""Connect to a Ray cluster, or start a local instance that contacts no other host."""

from __future__ import annotations

import importlib
import logging
import os
import secrets
import signal
import site
import socket
import sys
import tempfile
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from ..system.interrupts import signal_handler
from ..system.shell import install_command
from ..util.patches import replace
from ..util.private_names import Library, require
from .backends import BackendError, Ray, host_and_port

LIBRARY = Library("ray", "2.60")
(_CLUSTER_SWITCH,) = LIBRARY.declare("ray._private.ray_constants", "ENABLE_RAY_CLUSTER")
LIBRARY.declare("ray._private.services", "get_ray_address_from_environment")
LIBRARY.declare("ray._raylet", "AuthenticationTokenLoader")
CONNECT_SECONDS = 10.0
_MAX_PARENT_BYTES = 27
"""The longest folder for a local instance. Ray adds 76 bytes, and macOS allows sockets 103."""
ORIGINAL_HOME_VARIABLE = "OFFBEAT_ORIGINAL_HOME"
"""The environment variable from which a local instance's workers restore their home directory."""


@contextmanager
def connected(settings: Ray, local_cpus: int) -> Generator[Any]:
    """Yield the initialized `ray` module. A connection that the caller opened stays open."""
    try:
        ray: Any = importlib.import_module("ray")
    except ImportError as error:
        raise BackendError(f"the Ray backend requires Ray: {install_command('ray')}") from error
    if ray.is_initialized():
        if settings.address not in (None, "auto") or settings.working_dir is not None:
            raise BackendError(
                "Ray is already initialized; pass the address and working directory to ray.init, "
                "or call ray.shutdown() first"
            )
        yield ray
        return
    address = settings.address or os.environ.get("RAY_ADDRESS") or "local"
    options: dict[str, Any] = {"logging_level": logging.ERROR, "log_to_driver": False}
    if settings.working_dir is not None:
        options["runtime_env"] = {"working_dir": str(settings.working_dir)}
    with ExitStack() as stack:
        try:
            # ray.init replaces the SIGTERM handler; this restores it.
            with signal_handler(signal.SIGTERM, signal.getsignal(signal.SIGTERM)):
                if address == "local":
                    stack.enter_context(_local_instance(ray, local_cpus, options))
                else:
                    stack.callback(ray.shutdown)
                    _join_cluster(ray, address, options)
        except BackendError:
            raise
        except Exception as error:
            action = "start Ray" if address == "local" else f"connect to Ray at {address}"
            raise BackendError(f"cannot {action}: {' '.join(str(error).split())}") from error
        yield ray


def require_reachable(address: str) -> None:
    """Raise BackendError unless the head node answers. Ray itself would retry for minutes."""
    try:
        with socket.create_connection(host_and_port(address), CONNECT_SECONDS) as connection:
            if os.environ.get("RAY_USE_TLS", "0").lower() not in ("1", "true"):
                # A gRPC server answers the HTTP/2 preface with a SETTINGS frame, of type 4.
                connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
                if connection.recv(9)[3:4] != b"\x04":
                    raise OSError("another service uses that port")
    except OSError as error:
        raise BackendError(
            f"cannot reach the Ray cluster at {address}: {error.strerror or error}; check the "
            "address and that the head node is running"
        ) from error


def _join_cluster(ray: Any, address: str, options: dict[str, Any]) -> None:
    # Probe the address of "auto" too, because it still resolves to a cluster that has crashed.
    resolve = ray._private.services.get_ray_address_from_environment
    require_reachable(resolve(address, None) if address == "auto" else address)
    ray.init(address, **options)


def _short_folder() -> str | None:
    """Return a temporary folder that can hold Ray's sockets, or None for the default one."""
    if sys.platform == "win32":  # There, Ray's sockets have no paths.
        return None
    folders = os.environ.get("RAY_TMPDIR", ""), tempfile.gettempdir(), "/tmp"
    short = (folder for folder in folders if len(os.fsencode(folder)) <= _MAX_PARENT_BYTES)
    return next((folder for folder in short if os.access(folder, os.W_OK)), None)


@contextmanager
def _local_instance(ray: Any, cpus: int, options: dict[str, Any]) -> Generator[None]:
    """Run Ray on loopback, with a temporary home directory and a new authentication token."""
    require(_CLUSTER_SWITCH)
    with ExitStack() as stack:
        folder = tempfile.TemporaryDirectory(dir=_short_folder(), ignore_cleanup_errors=True)
        home = stack.enter_context(folder)
        # Without ~/ray_bootstrap_config.yaml, Ray queries cloud metadata services even when usage
        # reporting is disabled. Its TPU detection does too, which `{"TPU": 0}` below prevents.
        Path(home, "ray_bootstrap_config.yaml").write_bytes(b"provider: {type: local}\n")
        environment = {
            ORIGINAL_HOME_VARIABLE: str(Path.home()),
            "HOME": home,
            "USERPROFILE": home,
            "PYTHONUSERBASE": site.getuserbase(),
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # Loopback only, on any system.
            "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0",
            "RAY_AUTH_TOKEN": secrets.token_hex(32),
        }
        # Ray read the loopback variable on import, so also set the constant that holds it. It
        # caches the token too, so clear that cache before starting and after stopping.
        constants, reason = ray._private.ray_constants, "Keep a local Ray instance on loopback"
        stack.enter_context(replace(constants, _CLUSTER_SWITCH.name, False, reason))
        forget_token = ray._raylet.AuthenticationTokenLoader.instance().reset_cache
        stack.callback(forget_token)
        stack.callback(ray.shutdown)
        with patch.dict(os.environ, environment):
            forget_token()
            ray.init(
                "local",
                num_cpus=cpus,
                resources={"TPU": 0},
                include_dashboard=False,
                _temp_dir=home,
                **options,
            )
        yield
