"""Made-up errors of runs."""

from offbeat.util.errors import Failure
from offbeat.util.notices import Note

DIVERGENCE = Note("diverged: loss nan", Failure.DIVERGED)
EARLY_STOP = Note("stopped early", Failure.STOPPED)


def raised(text):
    return Note(text, Failure.EXCEPTION)
