"""Runs another script unchanged, but lets the prefetch finish before a restore: `prefetched.py SCRIPT ARGS`.

After the restore, each rank prints how many shards it only copied, and which it had to read and verify itself.
"""

import json
import os
import runpy
import sys
import time

import torch  # noqa: F401 - zrun's instrumentation comes first

from zrun.state.snapshot import merge, prefetch
from zrun.state.snapshot.restore import SnapshotRestorer

try_snapshot, find_range = SnapshotRestorer._try, merge.SnapshotReader._range
ranges = []


def wait_and_try(restorer, snapshot, *rest):
    if isinstance(snapshot, str):
        return try_snapshot(restorer, snapshot, *rest)
    ahead, deadline = prefetch.current(), time.monotonic() + 60
    while (ahead.step or 0) < snapshot.key.step and time.monotonic() < deadline:
        time.sleep(0.01)
    problem = try_snapshot(restorer, snapshot, *rest)
    verified = [one.what for one in ranges if one.verified is None]
    print("restore", json.dumps({"copied": len(ranges) - len(verified), "verified": verified}), flush=True)
    ranges.clear()
    return problem


def record_range(*given):
    ranges.append(find_range(*given))
    return ranges[-1]


SnapshotRestorer._try, merge.SnapshotReader._range = wait_and_try, record_range
os.environ["PREFETCHED"] = "1"
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
