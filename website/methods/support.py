"""The cells of the tables that say where a method runs."""

from offbeat import Method
from offbeat.methods.capabilities import backend_operation, runs_in_script
from offbeat.methods.elastic import supports_min_workers


def in_run(method: Method) -> str:
    return "On one machine" if method.shares_parameters else "Yes"


def in_launch(method: Method) -> str:
    """Return whether the method runs under `launch` and `distribute`."""
    return "Yes" if runs_in_script(method) else "No"


def min_workers(method: Method) -> str:
    return "Yes" if supports_min_workers(method) else "No"


def after_failure(method: Method) -> str:
    """Return whether training continues when a worker fails."""
    if method.survives_loss:
        return "Yes"
    return "With `min_workers`" if supports_min_workers(method) else "No"


def nccl(method: Method) -> str:
    """Return the operation that NCCL carries under `launch`, or "No"."""
    return (backend_operation(method) or "no").capitalize()
