"""The log files of a run, and how they are merged and followed."""
