"""Moves tensors and their shards between devices, buffers and files."""
