"""Captures, saves and restores training state. Start with checkpointer.py."""
