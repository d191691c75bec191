"""Describes live values, for saving, restoring and comparing them. Begin with view.py, and then viewer.py."""
