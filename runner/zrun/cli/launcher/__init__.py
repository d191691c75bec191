"""Starts a job on this machine, Slurm or Kubernetes, and follows it."""
