"""A rank's training: its steps, and what is saved, restored and checked between them."""
