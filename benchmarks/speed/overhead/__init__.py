"""The overhead of real runs. Each module is one part of the benchmark."""
