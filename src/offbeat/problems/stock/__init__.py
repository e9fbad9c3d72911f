"""Read torchvision's CIFAR and MNIST datasets a batch at a time, with bitwise identical results.

The host makes the draws that the transforms would make, in their order and from the same generator.
The device turns them into pixels with tables and integer arithmetic alone, so no device rounds
differently. Since no result changes, a dataset may be read in either way at any time. Nothing here
imports torchvision.

Start with `reader.py`.
"""
