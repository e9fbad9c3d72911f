"""Run `SCRIPT ARGS` or `-m MODULE ARGS` as Python would, and fail if it never used DDP.

`offbeat launch` starts each rank through this module. It ends the training session when the script
returns. Without a DDP wrapper, the method would be ignored silently, so the hooks record each
wrapper in a marker file, which also works from processes that the script spawns.
"""

from __future__ import annotations

import builtins
import os
import pkgutil
import runpy
import signal
import sys
import tempfile
from importlib.machinery import SourceFileLoader, SourcelessFileLoader
from types import ModuleType
from typing import Any

from ...util.notices import say
from ...util.user_code import record_imports
from .environment import HAS_LAUNCHER, INTERRUPTED_MESSAGE, KEEPS_DDP, MARKER_VARIABLE


def _run(arguments: list[str]) -> None:
    """Do what `python ARGUMENTS` does.

    `runpy`'s public functions would change `sys.argv[0]`, and use a temporary `__main__`.
    """
    run_module: Any = runpy._run_module_as_main  # pyright: ignore[reportAttributeAccessIssue]
    main = sys.modules["__main__"] = ModuleType("__main__")
    vars(main).update(__builtins__=builtins)
    if arguments[0] == "-m":
        sys.argv = ["-m", *arguments[2:]]
        run_module(arguments[1])
        return
    sys.argv, path = arguments, os.path.join(os.getcwd(), arguments[0])
    implicit_entries = 0 if sys.flags.safe_path else 1  # `python -m` put one entry at the front.
    if pkgutil.get_importer(path) is not None:  # A directory or a zip file.
        sys.path[:implicit_entries] = [path]
        run_module("__main__", alter_argv=False)
        return
    # Replace that entry, if there is one, with the script's directory.
    if implicit_entries:
        sys.path[:1] = [os.path.dirname(os.path.realpath(path))]
    loader_class = SourcelessFileLoader if path.endswith(".pyc") else SourceFileLoader
    loader: Any = loader_class("__main__", path)
    vars(main).update(__file__=path, __loader__=loader)
    if sys.version_info < (3, 15):
        vars(main).update(__cached__=None)
    if loader_class is SourceFileLoader:  # Avoid `get_code`, which would write a .pyc file.
        exec(loader.source_to_code(loader.get_data(path), path), vars(main))
    else:
        exec(loader.get_code("__main__"), vars(main))


def _finish(*, succeeded: bool) -> None:
    """End the training session, if the script has imported torch and thus installed the hooks."""
    if (hooks := sys.modules.get(f"{__package__}.hooks")) is not None:
        hooks.finish(succeeded=succeeded)


def main(arguments: list[str]) -> int:
    """Run the script, and return the exit code."""
    with tempfile.NamedTemporaryFile(prefix="offbeat-launch-") as marker:
        os.environ[MARKER_VARIABLE] = marker.name
        try:
            _run(arguments)
        except BaseException as error:
            if not isinstance(error, SystemExit) or error.code not in (None, 0):
                _finish(succeeded=False)
                raise
            _finish(succeeded=True)  # It checks whether this exit follows a signal.
        else:
            _finish(succeeded=True)
        record_imports()
        has_used_ddp = bool(marker.read(1))
        if has_used_ddp or {"-h", "--help"} & {*arguments}:
            return 0
    if os.environ.get(KEEPS_DDP):
        say("the script used no DistributedDataParallel, so there is no summary or consensus file")
        return 0
    say(
        "the script created no DistributedDataParallel wrapper, so the method was not used; pass "
        "--nproc-per-node if it expects torchrun, or call offbeat.distribute() in the script"
    )
    return 1


def _report_interrupt() -> int:
    """Print one message per machine, unless the launcher does, and return the exit code."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # A second Ctrl-C would print a traceback.
    if not (os.environ.get(HAS_LAUNCHER) or os.environ.get("LOCAL_RANK", "0") != "0"):
        say(INTERRUPTED_MESSAGE)
    return 128 + signal.SIGINT


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(_report_interrupt())
