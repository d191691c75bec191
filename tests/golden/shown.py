"""What a release shows of every stored run, and how it would resume each. Wording and times are left out."""

import contextlib
import json
import lzma
import os
import shutil
import tempfile
from pathlib import Path
from unittest import mock

from fastapi.testclient import TestClient
from tests.golden import answers, commands, formats, runs
from tests.simulation.loggers import make_log
from tests.support.golden.coordinators import started_coordinator
from tests.support.golden.releases import GOLDEN

from zrun.client import registry
from zrun.coordinator.archive import ArchivedRun
from zrun.coordinator.embedded import submit_embedded
from zrun.core.run_dir import RunFolder
from zrun.decisions.events import NodeHeard, TimerFired
from zrun.launch.supervisor.start import request_resume
from zrun.wire.report import Doing

FILE = "shown.json.xz"
ARCHIVES = sorted(GOLDEN.glob("[0-9]*/*.tar.xz"))
_FACTS = {
    "state": None,
    "exit_code": None,
    "attempt": None,
    "attempts": ("attempt", "outcome", "nodes", "first_step", "completed_step", "resumed_from", "cause", "quarantined"),
    "incidents": ("id", "attempt", "class", "rank", "node", "step", "batch", "where", "suspicion", "open"),
    "checkpoints": ("step", "tier", "attempt", "name", "bytes"),
    "script_checkpoint": ("step", "path"),
    "saved": ("step", "tier", "path"),
    "quarantined": None,
    "skipped_on_request": None,
}
_PLAN = ("attempt", "resume", "fresh", "rollback_step", "committed", "quarantined", "has_outside_ranks")
_AFTER_A_KILL = {"relaunched": True, "fenced": "Slurm"}
_LONGER_THAN_ANY_WAIT_S = 3600


def name_of(archive):
    return f"{archive.parent.name}/{archive.name.removesuffix('.tar.xz')}"


def record(release):
    shown = {name_of(archive): collect(archive) for archive in ARCHIVES}
    (release / FILE).write_bytes(lzma.compress(json.dumps(shown).encode()))


def read(release):
    return json.loads(lzma.decompress((release / FILE).read_bytes()), object_hook=_without_removed_fields)


def _without_removed_fields(fields):
    """Up to 0.11.0, a plan had `after_fix`, which silenced the list of edits."""
    return {name: value for name, value in fields.items() if name != "after_fix"}


@contextlib.contextmanager
def unpacked(archive):
    """Yield the job's folder, as the working directory and with its own list of runs."""
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary, commands.WORK)
        runs.unpack(archive, folder)
        with mock.patch.dict(os.environ, XDG_STATE_HOME=f"{temporary}/state"), contextlib.chdir(folder):
            yield folder


def collect(archive):
    """Return the facts of each run in the archive, by its id."""
    with unpacked(archive) as folder:
        if (folder / runs.COORDINATOR).exists():
            shown = _restart_cluster(folder / runs.COORDINATOR)
        else:
            stored_runs = [RunFolder(journal.parent) for journal in sorted(folder.glob("runs/*/journal.db"))]
            files = _read_files(folder)
            shown = {run.job: _read_run(run) for run in stored_runs}
            assert _read_files(folder) == files, "reading a run changes none of its files"
            for run in stored_runs:
                shown[run.job] |= _resume_both_ways(run)
        return json.loads(json.dumps(shown).replace(str(folder), "/GOLDEN_WORKDIR"))


def _read_files(folder):
    return {path: path.is_file() and (path.read_bytes(), path.stat().st_mtime_ns) for path in folder.rglob("*")}


def _read_run(run):
    registry.register(run.job, "golden", run.root)
    (status,) = answers.ask(f"status {run.job}")[1]
    (incidents,) = answers.ask(f"incidents {run.job}")[1]
    with TestClient(ArchivedRun(run.job, run, make_log([])).app) as dashboard:
        archived_status = dashboard.get(f"/api/jobs/{run.job}").json()
        page = dashboard.get(f"/api/jobs/{run.job}/page").json()
    return {
        "status": select_facts(status),
        "incidents": _select(incidents, _FACTS["incidents"]),
        "dashboard": select_facts(archived_status),
        "page": select_facts(page["story"] | {"state": page["now"]["state"]}),
    }


def select_facts(status):
    return {name: _select(status[name], keys) for name, keys in _FACTS.items() if name in status}


def select_plan(plan):
    return _select(plan, _PLAN)


def _select(value, keys):
    if keys is None or value is None:
        return value
    if isinstance(value, list):
        return [_select(item, keys) for item in value]
    return {key: value[key] for key in keys if key in value}


def _resume_both_ways(run):
    """The second way is that of a run that was killed before it had written a verdict."""
    original = shutil.copytree(run.root, run.root.parent.parent / "original", symlinks=True)
    state = json.loads(run.verdict_file.read_text())["state"]
    with_verdict = _resume(run, {} if state in {"PREEMPTED", "FAILED"} else _AFTER_A_KILL)
    shutil.rmtree(run.root)
    original.rename(run.root)
    run.verdict_file.unlink()
    return {"resume": with_verdict, "resume without a verdict": _resume(run, _AFTER_A_KILL)}


def _resume(run, request):
    """Return the job's state after a launch's request, and the plan that a new node gets."""
    request_resume(run, request)
    with started_coordinator(run, embedded=True) as cluster:
        submit_embedded(cluster, run)
        job = cluster.jobs[run.job].state
        for number in range(job.spec.nodes_max):
            devices = tuple(range(8))
            cluster.emit(run.job, NodeHeard(f"new-{number}", "new", Doing.IDLE, attempt=0, seen=0, devices=devices))
        cluster.clock.continue_from(cluster.clock.now() + _LONGER_THAN_ANY_WAIT_S)
        cluster.emit(run.job, TimerFired())
        order = job.nodes["new-0"].order
        return {"state": job.state, "plan": select_plan(formats.as_json(order.run) if order else None)}


def _restart_cluster(directory):
    with started_coordinator(RunFolder(directory), embedded=False) as cluster:
        return {name: {"dashboard": select_facts(job.views.status())} for name, job in cluster.jobs.items()}
