"""Returns a framework's own DataLoader and its workers to a position inside an epoch."""
