"""The savers that have a program write its own checkpoint, at a stop, on request or when one is overdue."""
