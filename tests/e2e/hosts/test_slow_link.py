"""A throttled link is named by the node check, and sets the pace of the mirrors."""

import json
import subprocess

import pytest
from tests.e2e.conftest import SCRIPTS
from tests.e2e.hosts.conftest import SWITCH

from zrun.core.host import procfs
from zrun.core.ipc.snapshots import list_snapshot_files, read_sealed

pytestmark = [pytest.mark.e2e, pytest.mark.system("root", "ip", "nsenter", "tc"), pytest.mark.timeout(600)]
LIMIT_BYTES_PER_S = 5_000_000


def throttle(hosts, bytes_per_s):
    """Limit what node b receives."""
    rule = ["tbf", "rate", f"{bytes_per_s}bps", "burst", "64kb", "latency", "200ms"]
    subprocess.run([*hosts.inside(SWITCH), "tc", "qdisc", "add", "dev", "to-b", "root", *rule], check=True)


def test_a_throttled_node_is_named_before_the_start(make_hosts, tmp_path):
    hosts = make_hosts("a", "b", "c")
    throttle(hosts, LIMIT_BYTES_PER_S)
    hosts.all_here()
    (tmp_path / "train.py").write_text("print('trained')\n")
    job = hosts.job(str(tmp_path / "train.py"), nodes=3, extra="watchdog: {node_check_at_start: true}\n")
    assert job.run(timeout=400) == 0, job.story()
    records = map(json.loads, (job.run_dir / "events.jsonl").read_text().splitlines())
    [checked] = [record for record in records if record.get("event") == "NodesChecked"]
    assert list(checked["slow"]) == ["b"], checked
    rates = {first + second: rate for first, second, rate in checked["bandwidths"]}
    assert rates.keys() == {"ab", "ac", "bc"}
    assert max(rates["ab"], rates["bc"]) < 1.1 * LIMIT_BYTES_PER_S < rates["ac"]
    assert "node b has a slow network" in job.output()
    assert [finding["subject"] for finding in job.verdict["findings"]] == ["b"]
    assert job.verdict["attempts"][0]["nodes"] == ["a", "b", "c"]


@pytest.mark.long
def test_snapshots_wait_for_a_slow_mirror_which_is_reported_until_it_exists(make_hosts):
    """A copy takes 16 s, in which three snapshots would be due."""
    hosts = make_hosts("a", "b", later="c")
    throttle(hosts, 1_000_000)
    hosts.all_here()
    job = hosts.job(f"{SCRIPTS / 'ballast.py'} 16", every=100_000, memory="1 steps")
    job.start()
    job.wait_for_step(1)

    def point():
        return job.status()["resume_point"] or {}

    notice = "node a has no mirror on node b (the copy is not complete yet), so losing a node may make the job"
    job.until("the notice", lambda: notice in job.output(), 60)
    mirrored_step = point()["step"]
    job.until("the mirror", lambda: point()["missing_mirror"] is None, 60)
    job.until("the next snapshot", lambda: point()["step"] > mirrored_step, 60)
    assert point()["after_node_loss"]["step"] == mirrored_step

    hosts.start_agent("c")
    hosts.kill("a")
    job.wait_for_step(mirrored_step + 1, attempt=2)
    (hosts.folder / "finish").touch()
    assert job.finish() == 0, job.story()
    resumed = job.verdict["attempts"][1]["resumed_from"]
    assert (resumed["tier"], resumed["step"]) == ("peer", mirrored_step), job.story()


@pytest.mark.long
def test_a_requested_save_keeps_the_only_mirrored_snapshot(make_hosts):
    hosts = make_hosts("a", "b")
    throttle(hosts, 1_000_000)
    hosts.all_here()
    job = hosts.job(f"{SCRIPTS / 'ballast.py'} 16", every=100_000, memory="auto")
    job.start()
    job.wait_for_step(1)

    def step_with_only_mirror():
        point = job.status()["resume_point"] or {}
        step = (point.get("after_node_loss") or {}).get("step") or 0
        return step if step < (point.get("step") or 0) else 0

    mirrored_step = job.until("a snapshot that is newer than the mirror", step_with_only_mirror, 240)
    hosts.tell("save")
    job.until("the save", lambda: any(one["step"] and one["tier"] == "disk" for one in job.status()["checkpoints"]))
    shims = [
        pid
        for pid in procfs.pids()
        if f"--job\0{job.run_dir.name}\0--boot".encode() in procfs.read_proc(pid, "cmdline")
    ]
    slots = [
        path for pid in shims for kinds in list_snapshot_files(f"/proc/{pid}/fd").values() for path in kinds.values()
    ]
    headers = [slot.header for path in slots if (slot := read_sealed(path))]
    assert sorted(header["rank"] for header in headers if header["step"] == mirrored_step) == [0, 0, 1, 1]
    (hosts.folder / "finish").touch()
    assert job.finish() == 0, job.story()
