"""`zrun dashboard` as a read-only server of run directories."""

import json
import math
import re
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace

import httpx2
import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect
from tests.coordinator.conftest import eventually
from tests.dashboard.stage import ActedNode, Coordinator, killed, spec_of, write_log
from tests.golden.runs import unpack

from zrun.cli.main import main
from zrun.client import registry
from zrun.spec.job import spec_to_dict

GOLDEN = Path(__file__).resolve().parents[1] / "golden/0.1.0"
SETTINGS = {"run": ["train.py", "--note", "<img src=x> a", "--hub_token", "private-value"]}
COMMAND = "train.py --note '<img src=x> a' --hub_token '[secret]'"
expect.set_options(timeout=60_000)


def start_run(folder, stack):
    """Run a job with its own coordinator and a simulated node."""
    folder.mkdir()
    (folder / "spec.json").write_text(json.dumps(spec_to_dict(spec_of(ranks=2)) | SETTINGS))
    coordinator = stack.enter_context(closing(Coordinator("embedded", folder))).start()
    node = ActedNode(coordinator, "n0", 0, 2).start()
    stack.callback(node.stop)
    eventually(lambda: coordinator.get("/api/jobs/gpt2")["state"] == "RUNNING")
    return coordinator, node


def write_series(folder, steps, decay):
    columns = {
        "at_s": [i / 2 for i in range(len(steps))],
        "attempt": [1] * len(steps),
        "step": list(steps),
        "step_s": [0.05] * len(steps),
        "loss": [(0.4 + 8 * math.exp(-step / decay)) * (1 + 0.04 * math.sin(step**2)) for step in steps],
        "drift": [step - 25 for step in steps],
    }
    (folder / "series.json").write_text(json.dumps({"every_s": 0.5, "saving_s": 0.1, "columns": columns}))


def contents(folder):
    return {path: (path.stat().st_mtime_ns, path.is_file() and path.read_bytes()) for path in folder.rglob("*")}


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """The server, with a run of the last release, a damaged run, and a stopped run that was moved."""
    root = tmp_path_factory.mktemp("finished")
    job = "gpt2-7f3a91"
    with ExitStack() as stack:
        coordinator, node = start_run(root / job, stack)
        node.acts[job].frozen = 400
        node.acts[job].fail(node, killed(1, "n0", 400))
        eventually(lambda: (s := coordinator.get("/api/jobs/gpt2"))["attempt"] == 2 and s["state"] == "RUNNING")
        coordinator.post("/api/jobs/gpt2/stop", {"now": True})
        eventually(lambda: json.loads((root / job / "verdict.json").read_text())["state"] == "STOPPED")
        node.stop()
        coordinator.ended()
    unpack(GOLDEN / "run-ddp.tar.xz", root)
    (old,) = root.glob("runs/*")
    moved = (root / job).rename(root / "runs/moved")
    damaged = shutil.copytree(old, root / "runs/damaged-000000")
    (damaged / "journal.db").write_text("not a database" * 100)
    write_log(moved, 2, 0, [("info", "the last line, private-value")])
    write_series(moved, range(10, 1001, 10), 160)
    write_series(old, range(35, 900, 7), 260)
    before = contents(root / "runs")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(root / "state"))
        registry.register(damaged.name, "damaged", damaged)
        registry.register(old.name, "golden", old)
        command = [sys.executable, "-m", "zrun.cli.main", "dashboard", str(moved)]
        process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    with process, ExitStack() as stack:
        stack.callback(process.send_signal, signal.SIGTERM)
        url = process.stdout.readline().strip()
        served = SimpleNamespace(address=url.partition("/login")[0], token=url.partition("#token=")[2])
        headers = {"authorization": f"Bearer {served.token}"}
        http = stack.enter_context(httpx2.Client(base_url=served.address, headers=headers, timeout=60, trust_env=False))
        yield SimpleNamespace(root=root, job=job, moved=moved, old=old, url=url, served=served, http=http)
    assert process.returncode == 0
    assert contents(root / "runs") == before


def test_finished_runs_match_their_verdicts(site):
    listed = {row["job"]: row for row in site.http.get("/api/jobs").json()["jobs"]}
    for folder in (site.moved, site.old):
        verdict = json.loads((folder / "verdict.json").read_text())
        page = site.http.get(f"/api/jobs/{verdict['job']}/page").json()
        for key in ("state", "attempt", "step", "total_steps", "goodput"):
            assert page["now"][key] == verdict[key], key
        assert listed[verdict["job"]]["state"] == verdict["state"]
        duration_s = sum(attempt["duration_s"] for attempt in verdict["attempts"])
        assert listed[verdict["job"]]["duration_s"] == pytest.approx(duration_s)
    assert listed[site.job]["command"] == COMMAND
    assert listed[site.job]["disk_bytes"] >= (site.moved / "journal.db").stat().st_size
    assert listed[site.job]["loss"]["step"] == 1000
    found = site.http.get("/api/jobs", params={"q": "stopped --NOTE"}).json()
    assert ([row["job"] for row in found["jobs"]], found["total"]) == ([site.job], 1)
    assert site.http.get(f"/api/jobs/{site.job}/incidents/1").json()["signal"] == "SIGKILL"
    assert site.http.get(f"/api/jobs/{site.job}/logs").json()["lines"][0]["msg"] == "the last line, [secret]"


def test_the_server_reports_errors_and_refuses_bad_requests(site, tmp_path, capsys):
    assert site.http.get("/api/jobs", headers={"authorization": "Bearer wrong"}).status_code == 401
    assert site.http.post(f"/api/jobs/{site.job}/resume").status_code == 403
    assert site.http.get("/api/jobs/missing/page").status_code == 404
    assert site.http.get(f"/api/jobs/{site.job}/incidents/9").status_code == 404
    assert "damaged-000000/journal.db" in site.http.get("/api/jobs/damaged/page").json()["error"]
    assert main(["dashboard", str(tmp_path)]) == 102
    assert "is not a run directory" in capsys.readouterr().err


@pytest.mark.long
def test_a_live_run_is_forwarded_and_appears_interrupted_without_its_coordinator(site, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(site.root / "state"))
    folder = site.root / "gpt2-00aa00"
    with ExitStack() as stack:
        start_run(folder, stack)
        registry.register(folder.name, "gpt2", folder)
        assert site.http.get(f"/api/jobs/{folder.name}/page").json()["now"]["state"] == "RUNNING"
        assert len(site.http.get(f"/api/jobs/{folder.name}/ranks?count=1").json()["ranks"]) == 1
    now = site.http.get(f"/api/jobs/{folder.name}/page").json()["now"]
    assert (now["state"], now["attempt"]) == ("INTERRUPTED", 1)
    assert site.http.get("/api/jobs?limit=1").json()["jobs"][0]["state"] == "INTERRUPTED"


def test_the_printed_url_opens_the_job_with_its_incident_and_settings(site, open_page):
    page = open_page(site)
    expect(page.get_by_role("row", name=re.compile("golden .*PREEMPTED.* [KM]iB "))).to_be_visible()
    expect(page.locator(".link")).to_have_text("read-only")
    page.goto(site.url)
    expect(page.locator(".state.large")).to_have_text("STOPPED")
    expect(page.locator(".link")).to_have_text("read-only")
    page.locator(".incident-list a").click()
    expect(page.get_by_role("heading", name="rank 1 was killed by SIGKILL")).to_be_visible()
    page.get_by_role("link", name="Settings").click()
    expect(page.locator(".settings code")).to_have_text(COMMAND)
    expect(page.locator(".settings pre")).to_contain_text("nproc_per_node: 2")
    page.goto(f"{site.served.address}/#/{site.old.name}")
    expect(page.locator(".strip figcaption").first).to_contain_text(re.compile(r"loss 0\.6\d+ at step 896"))
    goodput = f"{100 * json.loads((site.old / 'verdict.json').read_text())['goodput']:.1f} %"
    for place in (".steps", ".goodput .big", ".goodput dl div:first-child"):
        expect(page.locator(place)).to_contain_text(goodput)


@pytest.mark.long
def test_a_chart_is_enlarged_compared_and_zoomed(site, open_page, picture):
    page = open_page(site, f"#/{site.job}")
    page.get_by_role("link", name="Enlarge loss").click()
    caption = page.locator(".caption")
    expect(caption).to_contain_text("Steps 10 to 1,000")
    page.get_by_role("button", name="Log scale").click()
    page.get_by_label("compare with").select_option(site.old.name)
    expect(page.locator(".u-legend")).to_contain_text(site.old.name)
    area = page.locator(".u-over")
    area.hover()
    expect(page.locator(".u-value")).to_have_text(
        [re.compile(r"^50\d$"), re.compile(r"^0\.7"), re.compile(r"^1\.[456]")]
    )
    picture(page.locator(".explorer"), "charts")
    page.mouse.down()
    area.hover(position={"x": 0.75 * area.bounding_box()["width"], "y": 50})
    page.mouse.up()
    expect(caption).to_contain_text(re.compile(r"Steps 50\d to 75\d"))
    page.get_by_role("button", name="Reset zoom").click()
    expect(caption).to_contain_text("Steps 10 to 1,000")
    page.get_by_role("combobox", name="metric", exact=True).select_option("drift")
    page.get_by_role("button", name="By time").click()
    expect(caption).to_contain_text("2 values of zero or less")
    expect(caption).to_contain_text("Time 0:00:00")
    audit = Axe().run(page)
    assert audit.violations_count == 0, audit.generate_report()

    rollback = {"at_s": [5, 6, 7, 9], "attempt": [1, 1, 1, 2], "step": [10, 20, 30, 15], "loss": [4, 3, 99, 3.5]}
    curve = "async (given) => (await import('/assets/curves.js')).curve(...given)"
    assert page.evaluate(curve, [rollback, "loss", True]) == [[10, 15], [4, 3.5]]
    assert page.evaluate(curve, [rollback, "loss", False]) == [[0, 1, 2, 3, 4], [4, 3, 99, None, 3.5]]


def test_the_address_of_the_nodes_says_that_stored_runs_have_none(site, open_page):
    page = open_page(site, "#/-/nodes")
    page.reload()
    expect(page.get_by_role("heading", level=1)).to_have_text("This dashboard shows stored runs")
    expect(page.locator(".link")).to_have_text("read-only")
