"""Puts the saved variables back into a restarted script. Begin with restorer.py."""
