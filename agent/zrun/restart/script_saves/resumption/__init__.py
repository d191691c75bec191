"""Decides whether an attempt has resumed from a checkpoint that the script wrote, or has started over.

An unedited script does not tell zrun that it has resumed. zrun infers it from the files that the script reads.

    machine.py    the rules, without I/O; start here
    states.py     the states and their transitions
    events.py     what the machine is told
    actions.py    what it asks for in return
    shell.py      `Resumption`, which other code calls: it sends the events and carries out the actions
    evidence.py   looks up the facts for those events, in the ledger and on disk

older_load.py notices a resume from an older checkpoint than the newest, and initial_state.py one from an unknown file.
"""
