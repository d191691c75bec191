"""Chooses the failure that caused an attempt's end among those that followed from it."""
