"""Exports checkpoints to other formats, and imports them from those."""
