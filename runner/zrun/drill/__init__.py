"""`zrun drill`: runs a job with and without faults, and compares the runs.

A wrong resume rarely raises an error. So a drill runs the job undisturbed, as the *baseline*, and then *disturbed* by
faults, and compares the two bit for bit. If they differ, a second undisturbed run, the *control*, shows whether the
script differs from itself anyway. Start with procedure.py.

    running         runs.py, with the faults of faults.py and external_faults.py; traces.py reads what the ranks record
    comparing       compare.py for the steps, restores.py for the resumed states, saved_files.py for the files
    judging         outcome.py for each fault, answer.py for the resume, and report.py for the user
    keeping files   protection.py: file_calls.py sees each change, originals.py keeps the file, and undo.py puts it back

The code that runs inside the ranks is in zrun.restart.drill.
"""
