"""The abort of the communicators waits for the script's own cleanup, unless that waits for the other rank."""

import pytest
import torch
from tests.null_gpu.conftest import SCRIPTS

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


def test_a_rank_saves_while_its_peer_waits_in_a_collective(null_gpu_job):
    job = null_gpu_job(f"{SCRIPTS / 'rescue.py'} save", restart="policy: never")
    assert job.run() == 100, job.story()
    assert torch.load(job.folder / "rescued.pt").tolist() == list(range(8))


def test_a_collective_that_the_peer_never_enters_is_ended(null_gpu_job):
    job = null_gpu_job(f"{SCRIPTS / 'rescue.py'} gather", restart="policy: never")
    assert job.run() == 100, job.story()
    assert "zrun ended the script's cleanup on rank 1: it had waited 2 s" in job.output()
