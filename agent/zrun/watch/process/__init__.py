"""Follows the rank's process: its imports, its file operations, its children, its sockets and its named resources."""
