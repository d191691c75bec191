"""The documented metrics exist, Prometheus accepts them, and the alert rules fire as described."""

import json
import re
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import httpx2
import pytest
from prometheus_client.parser import text_string_to_metric_families
from ruamel.yaml import YAML
from tests.coordinator.conftest import eventually, rows
from tests.support.coordinator.site import Site

from zrun.coordinator.api.agents import register_connection
from zrun.core.auth.tokens import Grant, Scope, derive_scoped_token
from zrun.core.ipc.time_account import SEES_READS, Account
from zrun.core.states import FaultClass
from zrun.decisions.hang.straggler_report import Straggler
from zrun.decisions.job.state import FindingRecord, Incident
from zrun.wire.findings import Finding
from zrun.wire.frames import PROTOCOL
from zrun.wire.report import CheckpointInfo, Doing, GpuReading, Hello, JobReport, NodeReport, Vitals
from zrun.wire.usage import NodeUsage, RankUsage

ROOT = Path(__file__).resolve().parents[3]
MONITORING = ROOT / "deploy" / "monitoring"
NAME = re.compile(r"\bzrun_\w+")


def promtool(*arguments: str | Path, text: str | None = None) -> None:
    program = shutil.which("promtool")
    assert program, "promtool is needed: ./tests/run fetches it"
    done = subprocess.run([program, *map(str, arguments)], input=text, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.fixture(scope="module")
def text(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """/metrics of a job with a node, a fault behind it and a slow rank."""
    site = Site(tmp_path_factory.mktemp("site"))
    cluster = site.cluster
    link = register_connection(cluster, Hello(PROTOCOL, "n1", "b", "test"))
    job = cluster.jobs["toy-0001"]

    def report(serial: int, **fields: Any) -> None:
        vitals = Vitals(memory_bytes=100, memory_free_bytes=60, gpu_readings=(GpuReading(0, 0.5, 10, 80),))
        cluster.report(link, NodeReport("n1", "b", serial, serial, {job.id: JobReport(**fields)}, vitals, time.time()))
        cluster.handle_commit(site.journal.n)

    report(1, doing=Doing.IDLE, attempt=0, seen=0)
    report(
        2,
        doing=Doing.RUNNING,
        attempt=1,
        seen=1,
        rows=rows(7, progress_age_s=2.5),
        resumed_step=0,
        usage=NodeUsage((RankUsage(0, 50, 5, 900, 4096, 7), RankUsage(1, 70, 5, 800, 1024, 6)), 3, 64),
        checkpoints=[CheckpointInfo(4, "e0-s000004-00000007", "/x/step-000004", 10, 0.1)],
    )
    job.state.incidents.append(
        Incident(
            1, 1, FaultClass.CRASH, 3.0, "rank 1 killed", closed_at=5.0, detected_s=0.25, recovered_s=1.5, steps_lost=3
        )
    )
    job.watchdog_state.straggler_detector.current = [Straggler((3,), "n1", 1.6, 0.2, 50)]
    job.state.findings["data"] = FindingRecord(1, 4.0, Finding("slow", "waits-for-data", "ranks wait for data"))
    account = Account(SEES_READS, 500, 100.0, (88, 0, 0, 2, 0, 0, 0))
    with patch.object(type(job.watchdog_state), "mean_account", return_value=account):
        text = site.get("/metrics").text
    yield text
    site.file_writer.close()


@pytest.fixture(scope="module")
def samples(text: str) -> dict[str, list[Any]]:
    """Name of a series -> its samples."""
    found: dict[str, list[Any]] = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            found.setdefault(sample.name, []).append(sample)
    return found


@pytest.mark.system("promtool")
def test_prometheus_takes_the_numbers_and_they_are_right(text: str, samples: dict[str, list[Any]]) -> None:
    promtool("check", "metrics", text=text)
    value = {name: one[0].value for name, one in samples.items()}
    assert (value["zrun_job_detection_seconds_sum"], value["zrun_job_recovery_seconds_sum"]) == (0.25, 1.5)
    assert (value["zrun_job_steps_lost_total"], value["zrun_straggler_slowdown"], value["zrun_job_straggling"]) == (
        3,
        1.6,
        0.2,
    )
    assert 2.5 <= value["zrun_node_worst_rank_age_seconds"] < 60
    assert (value["zrun_node_ranks"], value["zrun_node_memory_free_bytes"]) == (2, 60)
    assert samples["zrun_job_state"][0].labels == {"job_id": "toy-0001", "job_name": "toy", "state": "RUNNING"}
    crashes = [s.value for s in samples["zrun_job_incidents_total"] if s.labels["class"] == "crash"]
    assert crashes == [1]
    assert value["zrun_job_goodput_ratio"] > 0


def expressions() -> list[str]:
    board = json.loads((MONITORING / "grafana.json").read_text())
    found = [target["expr"] for panel in board["panels"] for target in panel.get("targets", [])]
    found += [one["expr"] for one in board["annotations"]["list"]]
    asked = [one["query"]["query"] for one in board["templating"]["list"] if one["type"] == "query"]
    found += [name for one in asked for name in NAME.findall(one)]
    rules = YAML(typ="safe", pure=True).load((MONITORING / "alerts.yml").read_text())
    return found + [rule["expr"] for group in rules["groups"] for rule in group["rules"]]


@pytest.mark.system("promtool")
def test_grafana_dashboard_and_alerts_use_only_existing_metrics(samples: dict[str, list[Any]], tmp_path: Path) -> None:
    asked = expressions()
    assert len(asked) > 30
    for one in asked:
        for name in NAME.findall(one):
            assert name in samples, one
        for name, selector in re.findall(r"(zrun_\w+)\{([^}]*)\}", one):
            labels = set(re.findall(r"(\w+)\s*[=!]", selector))
            assert labels <= set(samples[name][0].labels), one
    plain = [one.replace("$__rate_interval", "1m").replace("$job", ".*") for one in asked]
    rules = {"groups": [{"name": "x", "rules": [{"record": f"r{n}", "expr": one} for n, one in enumerate(plain)]}]}
    (tmp_path / "board.yml").write_text(json.dumps(rules))
    promtool("check", "rules", tmp_path / "board.yml")


def test_every_grafana_panel_has_a_description() -> None:
    board = json.loads((MONITORING / "grafana.json").read_text())
    panels = [panel for panel in board["panels"] if panel["type"] != "row"]
    assert all(panel["description"] and panel["targets"] for panel in panels)
    assert len({panel["id"] for panel in board["panels"]}) == len(board["panels"])
    places = [(p["gridPos"]["x"], p["gridPos"]["y"]) for p in board["panels"]]
    assert len(set(places)) == len(places)


@pytest.mark.system("promtool")
def test_the_alerts_pass_their_own_tests() -> None:
    promtool("check", "rules", MONITORING / "alerts.yml")
    promtool("test", "rules", MONITORING / "alerts.test.yml")


def test_a_node_exports_the_use_of_its_worst_rank(samples: dict[str, list[Any]]) -> None:
    worst = {"memory_bytes": 70, "gpu_bytes": 7, "open_files": 800, "open_files_limit": 1024}
    assert {name: samples[f"zrun_node_worst_rank_{name}"][0].value for name in worst} == worst
    assert samples["zrun_node_shm_used_bytes"][0].value == 3


def test_the_page_on_monitoring_names_every_metric(samples: dict[str, list[Any]]) -> None:
    told = set(NAME.findall((ROOT / "docs/reference/monitoring.md").read_text()))
    there = {re.sub(r"_seconds_(sum|count)$", "_seconds", name) for name in samples if not name.endswith("_created")}
    assert told == there


@pytest.mark.long
@pytest.mark.system("promtool")
def test_a_real_prometheus_scrapes_a_coordinator_with_the_file_we_ship(serve: Any, tmp_path: Path) -> None:
    served = serve()
    token = tmp_path / "zrun.token"
    token.write_text(derive_scoped_token(served.token, Grant(Scope.VIEWER)) + "\n")
    shipped = (MONITORING / "prometheus.yml").read_text()
    config = shipped.replace("/etc/prometheus/zrun.token", str(token)).replace(
        "127.0.0.1:7777", f"127.0.0.1:{served.port}"
    )
    config = config.replace("scrape_interval: 15s", "scrape_interval: 1s\n    scrape_timeout: 1s")
    (tmp_path / "prometheus.yml").write_text(config)
    shutil.copy(MONITORING / "alerts.yml", tmp_path)
    promtool("check", "config", tmp_path / "prometheus.yml")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    program = shutil.which("prometheus")
    assert program, "prometheus is needed: ./tests/run fetches it"
    with (
        (tmp_path / "log").open("wb") as log,
        subprocess.Popen(
            [
                program,
                f"--config.file={tmp_path}/prometheus.yml",
                f"--storage.tsdb.path={tmp_path}/data",
                f"--web.listen-address=127.0.0.1:{port}",
            ],
            stdout=log,
            stderr=log,
        ) as running,
    ):
        try:

            def asked(query: str) -> Any:
                try:
                    answer = httpx2.get(f"http://127.0.0.1:{port}/api/v1/query", params={"query": query})
                except httpx2.TransportError:
                    return None
                return answer.json().get("data", {}).get("result") if answer.is_success else None

            up = eventually(lambda: (r := asked('up{job="zrun"} == 1')) and r, "a scrape")
            assert up[0]["metric"]["job"] == "zrun"
            assert len(asked("zrun_jobs")) == 11
        finally:
            running.terminate()
