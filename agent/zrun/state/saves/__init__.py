"""Checkpoints, requested saves and stops, at a step that all ranks agree on."""
