"""At a preemption of two ranks, the framework's extra save has the files of a regular one, sharded or sealed."""

from pathlib import Path

import pytest
from tests.support.integrations.traces import OFFLINE, PREEMPTED, warnings

from zrun.formats.checkpoint import seal

pytestmark = pytest.mark.long
SCRIPTS = Path(__file__).with_name("scripts")


def preempt(make_job, script, case):
    """Return the job and the step at which it has stopped."""
    variables = OFFLINE | {"FAULTS": "term:13", "SAVES": "1"}
    job = make_job(f"{SCRIPTS / script} {case}", nproc=2, every=500, env=variables)
    assert job.run(timeout=300) == PREEMPTED, job.story()
    assert warnings(job) == []
    assert list(job.folder.glob("out/**/.zrun-unfinished-*")) == []
    return job, job.verdict["checkpoints"][-1]["step"]


def layout(checkpoint, step):
    return sorted(str(path.relative_to(checkpoint)).replace(f"step{step}", "stepN") for path in checkpoint.rglob("*"))


def is_sealed(checkpoint):
    return seal.find_mismatch(checkpoint, seal.read(checkpoint), deep=True) is None


@pytest.mark.parametrize("case", ["zero3", "fsdp2", "callback"])
def test_trainer(make_job, case):
    job, stopped = preempt(make_job, "engine_hf.py", case)
    extra = job.folder / f"out/{case}/checkpoint-{stopped}"
    assert stopped % 10
    assert layout(extra, stopped) == layout(extra.with_name("checkpoint-10"), 10)
    assert case != "callback" or is_sealed(extra)


@pytest.mark.parametrize("case", ["zero2", "fsdp2", "callback"])
def test_lightning(make_job, case):
    job, stopped = preempt(make_job, "engine_pl.py", case)
    (extra,) = job.folder.glob(f"out/{case}/*/zrun-step={stopped}.ckpt")
    (regular,) = extra.parent.glob("epoch=0-*.ckpt")
    assert (extra.is_dir(), layout(extra, stopped)) == (case != "callback", layout(regular, 8))
    assert case != "callback" or is_sealed(extra)
