"""External faults hit only the drill's processes, and corrupt a checkpoint only if a rank is killed."""

import os
import signal
import subprocess
from pathlib import Path

import psutil
import pytest
from tests.e2e.conftest import until

from zrun.core import env
from zrun.core.ipc.injected_faults import Drill
from zrun.drill.external_faults import ExternalInjector
from zrun.drill.faults import parse, schedule_faults
from zrun.drill.traces import RunTrace
from zrun.formats.checkpoint.manifest import Manifest


@pytest.fixture(params=["plain", 'josé "x"'])
def drill(tmp_path: Path, request: pytest.FixtureRequest) -> Drill:
    made = Drill(str(tmp_path / request.param))
    made.fired_dir.mkdir(parents=True)
    return made


def saved(drill: Drill) -> Path:
    """The one shard of a checkpoint of step 5, in a run of that drill."""
    run = Path(drill.folder) / "runs" / "toy-0000aa"
    folder = run / "checkpoints" / "step-000005"
    folder.mkdir(parents=True)
    (run / "spec.json").write_text("{}")
    made = Manifest("toy-0000aa", "toy", 1, 5, None, 2, "ddp", "2026-01-01T00:00:00Z", [], {}, {})
    (folder / "manifest.json").write_text(made.to_json())
    (folder / "rank-0.safetensors").write_bytes(b"weights")
    return folder / "rank-0.safetensors"


def looked(drill: Drill, pid: int) -> None:
    found = RunTrace()
    found.take({"pid": pid, "world_size": 1}, 1, 0)
    found.take({"step": 6, "at": 1.0, "session": True, "parts": {}}, 1, 0)
    faults = schedule_faults([parse("corrupt-checkpoint:rank=0,step=5")], 1, 10)
    ExternalInjector(drill, Path(drill.folder) / "runs", faults, "checkpoints").inject_due_fault(found)


def test_a_checkpoint_is_damaged_and_a_rank_killed_whatever_the_folder_is_called(drill: Drill) -> None:
    shard = saved(drill)
    with subprocess.Popen(["sleep", "600"], env={**os.environ, env.DRILL: drill.to_json()}) as rank:
        try:
            # Popen returns during the exec, before /proc shows the new environment.
            until("the environment", lambda: env.DRILL in psutil.Process(rank.pid).environ())
            looked(drill, rank.pid)
            assert rank.wait(20) == -signal.SIGKILL
        finally:
            rank.kill()
    assert drill.has_fired(0)
    assert shard.read_bytes() != b"weights"


def test_the_checkpoint_is_not_corrupted_if_no_rank_could_be_killed(drill: Drill) -> None:
    shard = saved(drill)
    with subprocess.Popen(["sleep", "600"]) as orphan:
        looked(drill, orphan.pid)
        assert orphan.poll() is None
        orphan.kill()
    assert not drill.has_fired(0)
    assert shard.read_bytes() == b"weights"
