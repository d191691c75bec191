"""Turns the ranks' output, metrics and batch records into the run directory's files.

The ranks' raw output first goes to *spools*, node-local files that outlive both the rank and the agent. collector.py
polls them all. spool.py reads one, splitter.py converts it to JSON lines, and writer.py appends those to the rank's
log. offsets.py remembers how far that has come.
"""
