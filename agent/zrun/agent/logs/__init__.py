"""Turns the ranks' output, metrics and batch records into the run directory's files."""
