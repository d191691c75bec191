"""Session and the parts of its training loop. Start with session.py."""
