"""Builds up the record of a fault, for recovery/faults.py.

- suspicions.py: opens an incident for a suspected hang, and decides how long to wait
- evidence.py: adds the reports that follow a fault, and says when they are complete
- diagnosis.py: turns that evidence into the incident's verdict and headline
"""
