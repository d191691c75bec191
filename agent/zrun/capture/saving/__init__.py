"""Puts the state of a loop together at its safe point, decides when to save it, and records its next steps."""
