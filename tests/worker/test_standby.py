"""A standby runs at low CPU priority until it becomes a rank, and prepares the compiler if the job uses it."""

import json
import subprocess
import sys

import pytest

LOOKS = """
import json, os
from pathlib import Path
from zrun.worker.standby import LowPriority

def look():
    group = Path("/proc/self/autogroup")
    return {
        "nice": os.getpriority(os.PRIO_PROCESS, 0), "batch": os.sched_getscheduler(0) == os.SCHED_BATCH,
        "group": int(group.read_text().split()[-1]) if group.exists() else None,
    }

before = look()
manners = LowPriority()
waiting = look()
manners.restore()
print(json.dumps([before, waiting, look(), os.geteuid() == 0]))
"""


def test_a_waiting_standby_has_the_lowest_priority_across_sessions_and_a_rank_does_not() -> None:
    done = subprocess.run(
        [sys.executable, "-c", LOOKS], capture_output=True, text=True, check=True, start_new_session=True
    )
    before, waiting, after, may_raise_again = json.loads(done.stdout)
    assert after == before
    if may_raise_again:
        assert waiting["nice"] == 19
        assert waiting["group"] in {19, None}
    else:
        assert waiting["batch"]


WARMS_COMPILER = """
import sys
from zrun.worker.standby import warm_compiler

warm_compiler()
assert "torch" not in sys.modules

import torch._inductor.compile_fx
from torch._inductor import codecache

warm_compiler()
codecache.build_code_hash = None  # hashing the sources again would now raise
assert codecache.torch_key()
"""


@pytest.mark.long
def test_inductors_cache_key_is_computed_in_advance_only_if_inductor_is_loaded():
    done = subprocess.run([sys.executable, "-c", WARMS_COMPILER], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
