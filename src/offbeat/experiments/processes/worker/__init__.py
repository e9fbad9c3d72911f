"""One process of a real run."""
