"""The files of the values that a training reports."""
