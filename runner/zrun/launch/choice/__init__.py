"""Decides which run a launch uses: an earlier one, a new one, or none. Start with decision.py."""
