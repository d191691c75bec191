"""Removes and bundles the files of past runs."""
