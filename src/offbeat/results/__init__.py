"""The results of many runs, as rows that tables and figures show. Nothing here trains.

`reading` turns any source into rows. `rows` and `ranking` are those of comparisons, and `sweeps`
those of sweeps.

Start with `reading/sources.py`.
"""
