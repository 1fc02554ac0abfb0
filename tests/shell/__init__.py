"""The differential test of `swarm run` against GNU parallel. See README.md."""
