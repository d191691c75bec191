"""Records the job's inputs, and keeps an automatic restart from running those that were edited or deleted since.

An *input* is one of the user's modules or shell scripts, or a file that the job reads and does not write. The input
record (zrun.formats.inputs) has a version of each, from all ranks and workers.

    edits.py        compares the inputs before the script runs, and ends a start that must not take an edit
    hooks.py        passes the script's file operations to the recorder
    recorder.py     decides what one process adds to the record; writer.py stores that
    wrappers.py     records below a shell or another wrapper; shell_scripts.py finds the shell's own files
    steps.py        tells whether the training has begun
    selection.py    says which files are inputs; limits.py bounds their number and size
    readings.py     tells settings from data by how they are read; callers.py says whose code reads them
    data_sets.py    finds out which data rolls
    write_backs.py  finds out what a process has written into settings that it has read
    launch_notes.py adds what only a later launch needs
"""
