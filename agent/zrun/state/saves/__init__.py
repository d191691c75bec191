"""The saver of zrun's own state: when it is saved, and how a save proceeds. Start with state_saver.py."""
