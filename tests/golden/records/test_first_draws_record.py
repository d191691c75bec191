"""The record of where a job's first step drew from torch's generator, spelled out as release 0.11.0 writes it."""

import torch

from zrun.core import env
from zrun.core.ipc.settings import RankSettings
from zrun.watch.rank.context import RankContext
from zrun.worker.startup.first_draws import is_at_first_step


def test_the_record_has_a_steps_count_and_the_numbers_after_the_first(tmp_path, monkeypatch):
    monkeypatch.setenv(env.RUN_DIR, str(tmp_path))
    rank = RankContext(0, 1, 2, RankSettings())
    torch.manual_seed(5489)  # the Mersenne Twister's reference seed
    assert not is_at_first_step(rank, torch)  # as in a run of 0.10.0

    (tmp_path / "audit").mkdir()
    record = '{"per_step": 1, "next": [581869302, 1742863086, 1438850937, 545404204], "release": "0.11.0"}'
    (tmp_path / "audit/first-draws-0.json").write_text(record)
    assert is_at_first_step(rank, torch)
    torch.rand(1)
    assert not is_at_first_step(rank, torch)
