"""The rank's context, its steps and its place among the other ranks."""
