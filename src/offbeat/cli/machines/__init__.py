"""Options of `offbeat run` for several machines and for resuming."""
