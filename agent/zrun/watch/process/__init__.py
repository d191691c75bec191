"""Follows the rank's process: its imports, its children, its sockets and the resources that it names."""
