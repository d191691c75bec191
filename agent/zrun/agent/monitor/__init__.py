"""Reads the ranks from outside: heartbeats, stacks and signs of work.

heartbeats.py is the entry, and rank_rows.py builds each rank's row of the report.

sampler.py reads a rank's use of the CPU, files and the network. What counts as work depends on the question:

    process_sample.py    Is the rank busy right now? Does it still do anything after its script's end?
    work.py              Does a rank that makes no progress work? stalls.py asks that in each stall.
    cleanup_work.py      Is the rank saving, after a fault or Ctrl-C?
    stack_activity.py    Does a suspect's stack show a save or a compilation?

What a rank waits for comes from waiting.py and blocked_threads.py, and how much of its time from wait_share.py.

stacks.py, loader_stacks.py, flight_recorder.py and communicator_errors.py collect an incident's evidence. log_steps.py
finds steps in the output, growth.py looks for leaks, and profiles.py and trace_summary.py serve `zrun profile`.
"""
