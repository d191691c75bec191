"""What a node knows of its current attempt. record.py holds it, and rank_events.py adds what the ranks report.

rank_failure.py and failure_details.py turn the record of one rank into a Failure.
diagnostics.py asks for the ranks' stacks, and adds what they show.
script_signals.py records what a script has done to the ranks that it has started itself.
"""
