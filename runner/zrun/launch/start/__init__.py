"""The launch itself: from a loaded job to a run that has started. cli/ then follows the run in the terminal.

- embedded.py prepares a run that gets a supervisor and a coordinator of its own.
- continued.py prepares such a run for a resume.
- cluster.py submits a run to a standing coordinator.
- slurm.py submits a batch script, whose allocations then prepare the run.
- adoption.py continues a run whose directory is gone, from its checkpoints.
- buckets.py warns if a second launch may not see the run's lease.
- access_token.py replaces a token that other users could read, and keeps one off a volume that maps users.
- credentials.py keeps a job's credentials out of its run, and supplies them for a resume.
- checkpoint_dir.py refuses a `checkpoint.dir` that is unreachable or belongs to another run.
- plan_check.py warns of a model that will not fit.
- unused_fields.py finds the fields that cannot take effect.
"""
