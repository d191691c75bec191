"""Records the script's saves as it writes them. Start with recorder.py."""
