"""Measures what snapshots and faults cost on one GPU, each beside its baseline. benchmarks/README.md has the method.

__main__.py    the command
parts.py       each part's jobs, and when it kills them
sizes.py       the models, and the tiny ones of a rehearsal on CPUs
job.py         runs one job, and stores its events
timeline.py    derives times from one job's events
report.py      the figures of each part, and the table
stacks.py      summarizes the stacks that were sampled during a restart
project/       the training scripts, and the measurement of the hardware
"""
