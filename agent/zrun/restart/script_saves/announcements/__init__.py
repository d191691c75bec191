"""Tells the agent when a save of the script's own is on disk, and whether and how a restart would use it.

announcer.py finds that a save is complete, judge.py works out how a restart would use it, and message.py sends that.
"""
