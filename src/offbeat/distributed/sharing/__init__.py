"""Let fast ranks do more of a loop's work. Start with `loop`, then read `steps` and `batches`."""
