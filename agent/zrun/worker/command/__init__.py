"""Takes over the launches that a user's command makes. host.py and stand_in.py explain the two sides."""
