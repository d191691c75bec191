"""Finds, saves and restores the state that a script keeps in the attributes of its objects."""
