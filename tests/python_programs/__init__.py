"""The differential test of the Python SDK against local process pools. See README.md."""
