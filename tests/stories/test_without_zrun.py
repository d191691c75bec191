"""After a preemption, plain torchrun continues from the checkpoint in the user's own folder."""

import signal
import subprocess

import pytest
from tests.e2e.conftest import Job
from tests.stories.run import BIN, LAST_STEP, Run, own_checkpoints, prepare, read_records

pytestmark = [pytest.mark.long, pytest.mark.extended, pytest.mark.e2e, pytest.mark.timeout(900)]

RESUMES = {
    "trainer": ("trainer.train(", "trainer.train(resume_from_checkpoint=True"),
    "lightning": ("witness.Samples(4), 2)", "witness.Samples(4), 2), ckpt_path={checkpoint!r}"),
}


@pytest.mark.parametrize("script", RESUMES)
def test_torchrun_continues_from_the_step_of_the_stop(script, tmp_path):
    job = Job(tmp_path, prepare(tmp_path, script))
    run = Run(job, 1, [])
    try:
        run.launch()
        run.until_position(3)
        run.commands[0].send_signal(signal.SIGTERM)
        assert run.wait_for_exit() == {105}
    finally:
        job.end()
    stopped = run.records[1, 0].values("completed")[-1]
    (tmp_path / "records").rename(tmp_path / "records-under-zrun")
    run.tell(".pace", 0)
    old, new = RESUMES[script]
    new = new.format(checkpoint=str(own_checkpoints(tmp_path)[stopped]))
    (tmp_path / "train.py").write_text((tmp_path / "train.py").read_text().replace(old, new))

    command = [BIN / "torchrun", "--standalone", "--nproc-per-node", "2", "train.py"]
    done = subprocess.run(command, cwd=tmp_path, env=job.env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-5000:]
    completed = read_records(tmp_path)[1, 0].values("completed")
    assert (completed[0], completed[-1]) == (stopped + 1, LAST_STEP)
