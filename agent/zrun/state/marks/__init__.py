"""Takes and keeps the states of streams and datasets, for the data cursor in loaders/cursor.py."""
