"""The coordinator's decisions, as pure state machines. Start with job/machine.py."""
