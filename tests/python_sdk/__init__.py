"""The tests of the Python SDK."""
