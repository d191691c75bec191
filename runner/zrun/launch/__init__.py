"""Chooses a launch's run, prepares its directory and starts its supervisor."""
