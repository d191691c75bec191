"""Under every supported strategy, a job ends with the weights that plain torchrun computes without zrun."""

import fcntl
import json
import os
import sys

import pytest
from tests.e2e.conftest import SCRIPTS
from tests.forking import starts
from tests.support.e2e.strategies import JOBS

RANKS = 4
PREEMPTED = 105


@pytest.fixture
def reference(tmp_path_factory):
    """One torchrun trains all strategies, for all test workers."""
    base = tmp_path_factory.getbasetemp()
    path = (base.parent if "PYTEST_XDIST_WORKER" in os.environ else base) / "strategies.json"
    with path.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not path.exists():
            torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={RANKS}"]
            names = [name for strategies in JOBS.values() for name in strategies]
            command = [*torchrun, "--local-addr=127.0.0.1", SCRIPTS / "strategies.py", path, *names]
            with starts.forked():
                done = starts.run(command, env=os.environ | {"OMP_NUM_THREADS": "1"})
            assert done.returncode == 0, done.stderr
    return json.loads(path.read_text(), parse_constant=lambda _: "diverged")


def cases():
    """CI only kills the first job. The long rows have that kill too."""
    yield pytest.param(JOBS["ddp_zero_fsdp_hsdp"], ["kill"], id="killed-ddp_zero_fsdp_hsdp", marks=pytest.mark.extended)
    for name, strategies in JOBS.items():
        yield pytest.param(strategies, [], id=f"undisturbed-{name}", marks=pytest.mark.long)
        yield pytest.param(strategies, ["kill", "hang", "preempt"], id=f"every_fault-{name}", marks=pytest.mark.long)


@pytest.mark.timeout(900)
@pytest.mark.parametrize(("strategies", "faults"), list(cases()))
def test_a_job_ends_with_the_weights_of_plain_torchrun(make_job, reference, strategies, faults):
    job = make_job(
        " ".join([str(SCRIPTS / "strategy_session.py"), ",".join(strategies), *faults]),
        nproc=RANKS,
        extra="seed: 0\nrng: derived\n" + ("watchdog: {patience: 15s}\n" if "hang" in faults else ""),
        every=100,
        memory="3 steps",
    )
    assert job.run(timeout=250) == (PREEMPTED if "preempt" in faults else 0), job.story()
    assert job.output().count("from memory") >= len({"kill", "hang"} & {*faults}), job.story()
    if "preempt" in faults:
        job.until("the job's processes to end", lambda: not job.processes())
        assert job.zrun("resume", timeout=150).returncode == 0, job.story()
    assert len(job.verdict["attempts"]) > len(faults)
    assert json.loads((job.folder / "weights.json").read_text()) == {name: reference[name] for name in strategies}
    assert job.verdict["resume_risks"] == []
