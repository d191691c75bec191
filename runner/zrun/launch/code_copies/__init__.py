"""Gives a job with `copy_code` a copy of its project to run in.

    providing.py    chooses the copy for a launch or a resume; start here
    earlier.py      finds the copy in which a repeated command has left its launches
    selection.py    says which of the project's files are copied
    layout.py       says what the copy holds: those files, and links to everything else
    writing.py      makes a copy, or brings it up to date
    users.py        finds the runs and commands that use a copy

formats/code_copies.py describes a copy's folder, and spec/copied_job.py moves the job into it.

A copy keeps its path for good, because a run's records name the script's files by their paths. To *renew* it is to
copy the project's files into it again. That never replaces or deletes a result.
"""
