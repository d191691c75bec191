"""Writes, commits and reads checkpoints on disk and in object stores."""
