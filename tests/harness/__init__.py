"""Swarms, users and machines for the tests and benchmarks."""
