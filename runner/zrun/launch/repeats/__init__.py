"""Compares a repeated launch with what its earlier runs have left.

For any launch or resume:

    saved_work.py     whether the run has anything to continue from
    changed_inputs.py whether the user must decide, because its inputs have changed
    originals.py      which files of the project to compare, if it runs in a copy of that

For a job file (job_file.py):

    additions.py      whether other arguments or variables make it another training
    used_files.py     whether an edit has replaced the run's script, settings or output

For a command (same_command.py):

    liveness.py          whether the run still has processes
    deleted_outputs.py   which of its output folders someone has deleted

For a launch below a command (command_part.py):

    run_search.py     which earlier run is the launch's own
    passing_over.py   whether that run's results still stand, so that the launch can be skipped
"""
