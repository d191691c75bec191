"""Reads the state of the host: memory, cgroups, GPUs and networks."""
