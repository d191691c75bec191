"""The life of a job: starts, faults, restarts and ends. Start with machine.py."""
