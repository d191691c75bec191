"""Keeps a restarted rank from training with a value that rank 0 has published for an earlier attempt.

Before they have a process group, ranks often share a port or the name of an output folder through a file: rank 0
writes it, and the others wait until it exists. After a restart it exists at once, with the old value.

zrun cannot remove such a file, because the script may have meant it to last. Nor can it delay every read of an old
file, because the reader may hold a lock that rank 0 needs, as in the cache of `datasets`. So it acts only on proof.

A read is *stale* if an earlier start has left the file, and its content changes before rank 0 has its process group.
**A stale read restarts the job once, for free. In all later attempts, a read of that file waits for the new value.**

    hooks.py        follows the script's reads, and its first process group
    history.py      tells which files earlier starts have left, and which of them were read too early
    stale_reads.py  finds a stale read, and ends the attempt
    waiting.py      waits for the new value

The ranks share their records through the run directory (formats/set_ups.py).
"""
