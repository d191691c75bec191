"""Decides whether a command, or a launch below one, is the same as an earlier one. Both follow one rule.

They are the same if their settings, their words and their variables are. Only these parts of a word or a variable may
differ, because nobody chooses them:

- a port, or the address at which the job's processes meet;
- the names of the nodes that Slurm has allocated;
- the repeated entries of a search path;
- the time at which the command was given;
- the name of a temporary file or folder, if its content is the same.

reading.py finds those parts, with addresses.py and temporary_paths.py.
variables.py names the variables that do not count, and values.py compares.
migrations/launch_records.py does the same for the runs of releases that recorded less.
"""
