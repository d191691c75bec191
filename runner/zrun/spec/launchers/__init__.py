"""Translates the command lines of other launchers into job files."""
