"""Run a program with some relations, and reduce a failure to the traits that it needs."""

import io
import tempfile
import traceback
import warnings
from contextlib import redirect_stderr
from pathlib import Path
from typing import NamedTuple

import offbeat

from .calls import simulate
from .relations import MAY_BE_REFUSED
from .traits import TRAITS


class Outcome(NamedTuple):
    relation: str
    """The name of a relation, or "program" for the program itself."""
    verdict: str
    """One of "ok", "refused", "diverged" and "failed"."""
    message: str = ""

    @property
    def kind(self):
        return self.relation, self.verdict, self.message.partition(":")[0]


def _attempt(name, function, *arguments):
    """Return the outcome and the result. A refusal is a ValueError that offbeat itself raises."""
    try:
        with redirect_stderr(io.StringIO()), warnings.catch_warnings(action="ignore"):
            return Outcome(name, "ok"), function(*arguments)
    except AssertionError as error:
        return Outcome(name, "failed", str(error) or traceback.format_exc()), None
    except Exception as error:
        frame = traceback.extract_tb(error.__traceback__)[-1]
        is_ours = Path(frame.filename).is_relative_to(Path(offbeat.__file__).parent)
        if isinstance(error, ValueError) and is_ours and frame.line.startswith("raise"):
            return Outcome(name, "refused", str(error)), None
        return Outcome(name, "failed", f"{type(error).__name__} in {frame.name}: {error}"), None


def _outcome_of_error(run):
    if "diverged" not in run.error:
        verdict = "refused" if "; use " in run.error else "failed"
    else:  # With moderate parameters, a plain loop would not have diverged.
        verdict = "failed" if run.vector.abs().max() < 10 else "diverged"
    return Outcome("program", verdict, f"error: {run.error}")


def check(program, relations):
    """Return the outcome of the program itself, and if it trains, of each relation."""
    outcome, run = _attempt("program", simulate, program)
    if run is not None and run.error:
        outcome = _outcome_of_error(run)
    if outcome.verdict != "ok":
        return [outcome]
    outcomes = [outcome]
    for relation in relations:
        with tempfile.TemporaryDirectory() as folder:
            outcome, _ = _attempt(relation.__name__, relation, program, run, Path(folder))
        is_unsavable = program.extra_state == "dict" and "cannot be saved" in outcome.message
        if outcome.verdict == "refused" and not (relation in MAY_BE_REFUSED or is_unsavable):
            outcome = outcome._replace(verdict="failed")
        outcomes.append(outcome)
    return outcomes


def needed_traits(program, relations, failure):
    """Simplify each trait as long as the failure stays, and return those that remain."""
    failing = [relation for relation in relations if relation.__name__ == failure.relation]
    for name, (simplest, *_) in TRAITS.items():
        simpler = program.but(**{name: simplest})
        if simpler != program and any(o.kind == failure.kind for o in check(simpler, failing)):
            program = simpler
    return {name: vars(program)[name] for name in TRAITS if vars(program)[name] != TRAITS[name][0]}
