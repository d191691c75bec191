"""The types of a job's fields. Each parses, describes and writes its values; start with kinds.py."""
