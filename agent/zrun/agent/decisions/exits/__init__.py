"""The ends of ranks that finish.py cannot judge by their exit codes alone.

- premature.py: a rank exits with 0 while others still need it
- lingering.py: a process stays alive and idle after its script has finished
- group_failures.py: a rank fails that the script has started itself
- blocks.py: a rank is in the script's own cleanup, such as a `finally` block, when the kill after a fault is due
- last_writes.py: a rank is still completing its files at that time
"""
