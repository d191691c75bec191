"""Hooks that continue the run of an experiment tracker after a restart."""
