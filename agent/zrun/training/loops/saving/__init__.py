"""Puts the state of a loop together at its safe point, and decides when to save it."""
