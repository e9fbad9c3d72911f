"""The subcommands of `offbeat`."""
