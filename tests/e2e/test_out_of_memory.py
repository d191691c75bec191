"""A real job in a real memory cgroup."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

pytestmark = pytest.mark.system("root")

SCRIPT = Path(__file__).resolve().parent / "scripts" / "eats_memory.py"
LIMIT = 1200 << 20
TOPS = {Path("/sys/fs/cgroup/memory"): "memory.limit_in_bytes", Path("/sys/fs/cgroup"): "memory.max"}


@pytest.fixture
def group() -> Iterator[Path]:
    """A memory cgroup of 1.2 GB that this test may put processes into."""
    for top, limit in TOPS.items():
        made = top / f"zrun-test-{os.getpid()}"
        try:
            made.mkdir()
            (made / limit).write_text(f"{LIMIT}\n")
        except OSError:
            with contextlib.suppress(OSError):
                made.rmdir()
            continue
        yield made
        for pid in (made / "cgroup.procs").read_text().split():
            (top / "cgroup.procs").write_text(pid)
        made.rmdir()
        return
    pytest.skip("needs a writable memory cgroup")


def start_in(group: Path, job: Any) -> None:
    """`zrun launch` and all it starts, in the cgroup."""
    command = [sys.executable, "-m", "zrun.cli.main", "launch", "job.yaml"]
    with (job.folder / "launch-1.out").open("w") as out:
        process = subprocess.Popen(
            ["sh", "-c", f'echo $$ > {group}/cgroup.procs; exec "$@"', "sh", *command],
            cwd=job.folder,
            env=job.env,
            text=True,
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    job.launches.append(process)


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
