"""Behaviour of `swarm run` and `swarm attach` that GNU parallel has no counterpart for."""
