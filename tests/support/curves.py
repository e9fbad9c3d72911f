"""Runs with prescribed training curves."""

import dataclasses


def with_losses(run, losses, *, interval=1.0, **settings):
    """Copy a run, replacing its evaluations with one loss every `interval` seconds."""
    metrics = [
        dataclasses.replace(
            run.metrics[-1],
            seconds=k * interval,
            samples=100 * k,
            loss=loss,
            extra={"f1": 1 / loss},
        )
        for k, loss in enumerate(losses)
    ]
    experiment = dataclasses.replace(run.experiment, **settings)
    stop = "seconds" if run.stop == "samples" else run.stop  # The samples are made up.
    return dataclasses.replace(run, metrics=metrics, experiment=experiment, stop=stop)
