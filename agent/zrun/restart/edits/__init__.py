"""Keeps an automatic restart from running files that were edited or deleted while the job ran.

An *input* is one of the user's modules, or a settings file. The job's *input record* has a version of each, from all
ranks and workers. An edited module is *served* if the restart imports it from a copy of its launched text. A restart
that cannot serve all its edited files is ended.

    hooks.py        checks the inputs before the script runs, and sets up the rest in the rank and its workers
    listener.py     follows a process's imports, file operations and programs
    callers.py      tells from the stack who does such an operation
    recorder.py     adds what one process reads and writes to the record
    selection.py    says which files are inputs
    record.py       stores the record
    comparison.py   finds the edits that one node has
    versions.py     says whether a change of one file is an edit
    copies.py       stores the launched text of modules
    obstacles.py    decides whether the edited files can be served
    serving.py      imports them from their copies
    late_edits.py   ends a restart whose set-up meets an edit that is not served
"""
