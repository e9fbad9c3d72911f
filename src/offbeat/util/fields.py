"""Markers for the dataclass fields of saved settings, as in `field(metadata=OMIT_DEFAULT)`."""

OMIT_DEFAULT = {"omit_default": True}
"""Leaves a field out of saved configs while it has its default value.

Use it for new fields, so that existing checkpoints and sweeps still match their experiment.
"""
DERIVED = {"derived": True}
"""Leaves a field out of input checksums, because the other inputs determine it."""


class Default(int):
    """Marks an integer default, so that it can be told from the same value set by the user.

    With `batch_size: int = Default(16)`, an experiment may lower the batch size for a small
    dataset. Such a value is left out of saved configs.
    """
