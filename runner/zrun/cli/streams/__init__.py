"""Forwards a `python -m` target of earlier releases."""
