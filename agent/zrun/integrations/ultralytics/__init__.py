"""Continues an interrupted Ultralytics training from its own `last.pt`, with the library's own resume.

zrun follows the library's loop as a plain one, and saves nothing itself. It records each call of `train` in the ledger
(formats/script_saves/ultralytics_calls.py). When a restarted script makes the same call again, zrun turns on `resume`.

    decision.py   decides what becomes of a call that an earlier attempt has made
    hooks.py      records the calls, and carries that out

On several devices, the user's process only writes a temporary script, and launches that. zrun runs the launch as a job
of its own, in whose ranks these hooks work. worker/command/launcher_hooks/ultralytics.py is the user's process's part.
"""
