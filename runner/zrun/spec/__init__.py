"""The job file: its fields, and how it is read, checked and written."""
