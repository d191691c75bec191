"""Keeps a scheduler's SIGTERM from ending the processes that load a rank's data.

Slurm signals every process of a job. The ranks train on to the step at which they save, and need batches until then.
So a loader's worker obeys SIGTERM only from the process that has started it, and so does the server of a Manager. The
fork server and torch's shared memory manager never obey it. They exit by themselves once their clients have gone.

    hooks.py    the rank's side
    shield.py   the side of a worker or a Manager
"""
