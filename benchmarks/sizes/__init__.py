"""Times each command, route and Python call at a usual size and at ten times that. benchmarks/README.md has the table.

__main__.py   the command, which builds each project at both sizes and measures its rows
rows.py       what is timed, and why the rest is not; coverage.py checks that nothing is missing
projects.py   writes the projects' stored runs; history.py plays a job's events to a real coordinator
measure.py    measures one row, in a process of its own
"""
