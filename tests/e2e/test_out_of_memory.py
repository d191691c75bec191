"""A real job in a real memory cgroup."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from tests.support.e2e.memory_limit import LIMIT, group, start_in

__all__ = ["group"]

pytestmark = pytest.mark.system("root")

SCRIPT = Path(__file__).resolve().parent / "scripts" / "eats_memory.py"


@pytest.mark.long
def test_a_rank_killed_by_the_kernel_is_reported_as_out_of_memory(make_job: Callable[..., Any], group: Path) -> None:
    job = make_job(str(SCRIPT), restart="policy: never")
    start_in(group, job)
    assert job.finish() == 100, job.story()
    incident = job.verdict["incidents"][0]
    assert (incident["class"], incident["rank"], incident["signal"]) == ("oom", 1, "SIGKILL"), job.story()
    assert 300 << 20 < incident["peak_rss_bytes"] < LIMIT
    assert "the kernel's OOM killer killed it" in " ".join(incident["because"])
    assert f"cgroup limit {LIMIT >> 20:,} MiB" in " ".join(incident["because"])
    assert "; zrun held " in " ".join(incident["because"])
    ends = {end["rank"]: end for end in job.verdict["attempts"][0]["ends"]}
    assert ends[0]["peak_rss_bytes"] < ends[1]["peak_rss_bytes"]
    assert "out of memory" in job.output()


@pytest.mark.long
def test_a_manual_kill_is_not_out_of_memory_despite_an_unrelated_oom_kill(
    make_job: Callable[..., Any], group: Path
) -> None:
    """The kernel killed another process of the same cgroup a while ago."""
    job = make_job(
        f"{SCRIPT.with_name('stories.py')} sleeps 900", restart="policy: never", extra="watchdog: {enabled: false}\n"
    )
    (job.folder / "glutton.py").write_text("held = []\nwhile True: held.append(bytearray(16 << 20))\n")
    start_in(group, job)
    job.wait_for_step(3)
    glutton = subprocess.run(
        [
            "sh",
            "-c",
            f'echo $$ > {group}/cgroup.procs; echo 1000 > /proc/self/oom_score_adj; exec "$@"',
            "sh",
            sys.executable,
            "glutton.py",
        ],
        cwd=job.folder,
        check=False,
    )
    assert glutton.returncode == -9
    pid = job.ranks()[1]["pid"]
    now = job.status()["now_s"]
    job.until("the kill to be some seconds ago", lambda: job.status()["now_s"] > now + 4)
    os.kill(pid, 9)
    assert job.finish() == 100, job.story()
    incident = job.verdict["incidents"][0]
    assert (incident["class"], incident["rank"], incident["signal"]) == ("crash", 1, "SIGKILL"), job.story()
