"""Forwards `python -m` targets of earlier releases."""
