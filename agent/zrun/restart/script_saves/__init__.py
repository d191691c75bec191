"""Tracks the checkpoints that a script writes by itself."""
