"""Records the job's inputs, and keeps an automatic restart from running those that were edited or deleted since.

An *input* is one of the user's modules, or a settings file. The input record (zrun.formats.inputs) has a version of
each, from all ranks and workers.

    hooks.py        checks the inputs before the script runs, and passes its file operations to the recorder
    recorder.py     adds what one process reads and writes to the record
    wrappers.py     records below a shell or another wrapper; shell_scripts.py finds the shell's own files
    steps.py        tells whether the training has begun
    selection.py    says which files are inputs; limits.py bounds their number and size
    readings.py     tells settings from data by how they are read; callers.py says whose code reads them
    write_backs.py  finds out what a process has written into settings that it has read
    launch_notes.py adds what only a later launch needs
    comparison.py   finds the edits that one node has
    versions.py     says whether a change of one file is an edit
"""
