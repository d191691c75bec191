"""What a node knows of its current attempt. record.py holds it, and rank_events.py adds what the ranks report."""
