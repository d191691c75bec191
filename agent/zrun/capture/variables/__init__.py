"""Turns all that the script's variables reach into a graph, puts that back, and compares it with the live objects."""
