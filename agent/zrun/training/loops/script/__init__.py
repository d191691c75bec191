"""Reads the script's source and frames: where its loops are, which variables they have, and when one turns."""
