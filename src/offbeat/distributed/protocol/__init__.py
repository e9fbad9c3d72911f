"""The control protocol between the ranks of a `distribute` job."""
