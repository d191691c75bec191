"""Reads the ranks from outside: heartbeats, stacks and signs of activity."""
