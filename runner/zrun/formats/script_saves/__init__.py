"""What zrun knows about the checkpoints that a script writes itself.

The ranks record the script's file operations in the *ledger*, an append-only log in the run directory. All ranks and
later attempts read it, so that a restart can find the newest complete save:

- `ledger` is that record, and `file_types` classifies the files in it.
- `history` derives which files exist, and `save_replay` groups them into the records of `saves`.
- `separate_saves` finds the checkpoint among several saves of one step.
- `kept_files` and `output_folders` move files out of the script's way, and back.
- `originals` stores the files that a restart destroys, and `restart_undo` puts them back if zrun ends that restart.
- `replaced_saves` stores the other saves, such as a best model, that a resumed script has replaced.
- `rescue_files` undoes a save in the script's cleanup that has ruined the checkpoint before it.
"""
