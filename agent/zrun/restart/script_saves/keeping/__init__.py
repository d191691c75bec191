"""Keeps the script's files that it is about to destroy. Each rule has its own reason, and its own lifetime.

To *keep* a file is to link, move or copy it to a *place*; see formats/script_saves/kept_files.py.

    Rule                    Keeps                                                  Until
    backup_rules.py         an earlier attempt's log, or its unloaded save         the save's room is needed
    last_healthy.py         the last save before a loss that is not finite         it is finite, and room is needed
    removed_saves.py        the saves that a restarted set-up deletes              zrun has restored its own state
    rescue_saves.py         what a save in the script's cleanup replaces           that save is known to be whole
    original_keeper.py      any file that a restart destroys                       zrun can no longer end that restart
    other_weights.py        the first save from which a resume got other weights   its room is needed
    replacement_keeper.py   a save from which a resumed job has not resumed        its room is needed
    child_preserver.py      an unloaded save that a child process replaces         its room is needed

backup_rules.py applies the first three rules, and stores their files with backups.py. The next four follow it among the
tracker's listeners, in this order. The last runs in the child. A Session's script is not tracked, so session_saves.py
tells replacement_keeper.py of its files.

A job whose files fit on the disk without the kept saves must neither fail nor lose steps because of them. So those
count as free space: copies.py deletes them for any write that needs their room. reserve.py does that for the script,
and state/disk/milestones.py for zrun's checkpoints.
"""
