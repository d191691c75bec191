"""A rank's part in `zrun drill`: its trace, and the faults that it injects."""
