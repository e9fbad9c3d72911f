"""The reasons for which a run stops. `outcome` puts them into words."""

from typing import Literal

Stop = Literal[
    "samples",  # The budget of samples or epochs is spent.
    "seconds",
    "accuracy",
    "train_loss",
    "finished",  # Every role has returned, or a script has ended.
    "early",  # A callback or a search stopped it.
    "interrupted",
    "error",
    "journal",  # A replay has reached the end of its recording.
    "unfinished",  # A script's job is still running, or was killed.
]
"""A loaded run keeps whatever value it stored, even one that is not listed."""
