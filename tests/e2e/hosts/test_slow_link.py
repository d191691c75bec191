"""The node check before the start names a node whose link is throttled, and the job runs all the same."""

import json
import subprocess

import pytest
from tests.e2e.hosts.conftest import SWITCH

pytestmark = [pytest.mark.e2e, pytest.mark.system("root", "ip", "nsenter", "tc"), pytest.mark.timeout(600)]
LIMIT_BYTES_PER_S = 5_000_000


def test_a_throttled_node_is_named_before_the_start(make_hosts, tmp_path):
    hosts = make_hosts("a", "b", "c")
    throttle = ["tbf", "rate", f"{LIMIT_BYTES_PER_S}bps", "burst", "64kb", "latency", "200ms"]
    subprocess.run([*hosts.inside(SWITCH), "tc", "qdisc", "add", "dev", "to-b", "root", *throttle], check=True)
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
