"""Records the script's saves as it writes them, and backs up the files that it destroys. Start with operations.py."""
