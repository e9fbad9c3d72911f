"""Decide whether two pieces of work have the same code and data.

Settings do not describe the user's code or data, so checksums do. Each decides one question:

- May saved work be reused? `input_record` stores the checksums of everything that an experiment
  reaches (`inputs`) and the results of one minibatch (`fingerprint`). `other_machines` has the rule
  for work from another machine, which compares a `tolerant` description instead. `versions` tells
  apart the lambdas and data of one sweep, and `simulator.probe` sees what no checksum can.
  `read_entries` finds the entries of a config that do not count.
- Are runs seeds of one experiment? `edits` compares the user's `definitions`, by their bytecode or
  across Pythons by their `syntax`, their `variables` (see `variable_record`), and the row of the
  sweep or comparison that each run came from (`origins`).
- Did runs train on the same tensors? `data_checksums` reads all of their rows.
- Did another process import the same code? `imported_code` compares its definitions, after
  `sent_variables` has given it the caller's variables.

`digest` computes the checksum of a Python object for all of these.

Start with `input_record.py`.
"""
