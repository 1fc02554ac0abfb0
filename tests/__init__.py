"""The end-to-end tests, which run real nodes. See README.md."""
