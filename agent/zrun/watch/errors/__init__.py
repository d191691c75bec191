"""Detects a script's exceptions early, and reports where they came from."""
