"""Allocates nodes to jobs, and decides which nodes are fit to run them."""
