"""Writes and reads snapshots of the training state in host memory."""
