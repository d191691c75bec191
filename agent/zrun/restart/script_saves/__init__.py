"""Tracks the checkpoints that a script writes by itself, protects them, and hands one over after a restart.

zrun watches the script's file operations, and records them in the ledger (see zrun.formats.script_saves). A *save* is
the files that the ranks write between two steps.

    hooks.py, native_files.py   report the file events of Python and of native code; resolving.py finds their paths
    own_files.py                tells the script's files from those of zrun and of caches
    contents.py                 tells whether a saved value has weights and an optimizer's state
    tracker.py                  passes the events to the other parts; start here
    tracking_guard.py           records that an error has made it miss an event, and missed_files.py makes up for that
    operations.py               passes each write, rename and deletion to the next two
    recording/                  records the saves
    keeping/                    keeps the files that the script is about to destroy
    announcements/              tells the agent when a save is complete
    latest.py                   finds the newest complete save of the earlier attempts
    handover.py                 passes that to the script, through restart_args.py or resume_option.py
    early_checkpoint.py         chooses the save to pass to a script without steps
    save_to_pass.py             tells the coordinator whether there is one
    resumption/                 decides whether the script has then resumed
    earlier_output/             gets a restart past a set-up that refuses the job's output folder
    extra_saves.py              manages the saves that zrun has asked for, with staging.py, shield.py and held_files.py
    scratch_folders.py          hides such a save while it is written or deleted
    overwrites.py               warns of a save in place, and reports a file that a fault has destroyed in one
    repeated_training.py        ends a restart that would train again after an error in the script's last lines
"""
