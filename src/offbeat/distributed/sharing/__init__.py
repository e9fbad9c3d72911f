"""Let fast ranks do more of a loop's work. Read `loop`, then `steps` and `batches`."""
