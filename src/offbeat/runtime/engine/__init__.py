"""The coroutine scheduler that all runtimes share."""
