"""Reads a script's tensors and models, whatever wraps or shards them. The later layers build on these views."""
