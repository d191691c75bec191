"""Decides whether a job's use of memory, files or /dev/shm is growing towards a limit.

A leak ends a job hours after it began, with an error that does not point to it. monitor/growth.py therefore passes
samples to a GrowthDetector, which warns in advance and names suspects after a failure. A resource's *room* is what is
left of its limit.

For example, a job has 80 GB of room at its first step, and leaks 10 GB an hour:

    after   taken              what happens
    2.7 h   1/3 of the room    from now on, an out-of-memory error is blamed on the leak (blame.py)
    4 h     1/2 of the room    a warning that 4 h are left, unless the job will end sooner (warning.py)

Start with detector.py, which adds the samples (samples.py) to the history of each limit (history.py).
"""
