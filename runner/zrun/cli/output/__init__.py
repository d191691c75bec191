"""Formats jobs and their events for the terminal."""
