"""Reads the script's source and frames: its loops, their variables, their DataLoaders, and when one turns."""
