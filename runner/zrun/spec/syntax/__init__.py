"""Reads YAML, shell words and variables, and points to the place of a mistake. It knows no field of a job."""
