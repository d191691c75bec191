"""Builds and loads the optional C++ extension."""
