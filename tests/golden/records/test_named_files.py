"""The records of the files that a command names, spelled out as release 0.11.0 writes them."""

import time

import pytest

from zrun.core.errors import UsageError
from zrun.core.run_dir import RunFolder
from zrun.launch.choice.records import RunChoice
from zrun.launch.repeats import changed_inputs
from zrun.spec.job import JobSpec


def test_a_named_file_has_its_sample_and_its_uses(tmp_path, monkeypatch):
    monkeypatch.setattr(changed_inputs, "identify_container", lambda: "")
    run = RunFolder(tmp_path / "train-0fc64f")
    (records := run.root / "audit/named-files").mkdir(parents=True)
    run.verdict_file.write_text('{"state": "PREEMPTED", "script_checkpoint": {"step": 1}}')
    (records / "launch.json").write_text(
        '{"samples": {"b204f5d79020fbd1": "0:0"}, "container": "", "release": "0.11.0"}'
    )
    (records / "b204f5d79020fbd1.read").write_text('{"sample": "2510000:a17383eab653edb9", "release": "0.11.0"}')
    spec = JobSpec("train", ["train.py", "--data=data.bin"], workdir=str(tmp_path))
    choice = RunChoice(run, "")

    (tmp_path / "data.bin").write_bytes(bytes(range(251)) * 10_000)
    assert changed_inputs.check(choice, spec, time.time(), is_asked=False, is_by_slurm=False) == choice
    (tmp_path / "data.bin").write_bytes(b"other")
    with pytest.raises(UsageError):
        changed_inputs.check(choice, spec, time.time(), is_asked=False, is_by_slurm=False)
    (records / "b204f5d79020fbd1.written").write_text('{"release": "0.11.0"}')
    assert changed_inputs.check(choice, spec, time.time(), is_asked=False, is_by_slurm=False) == choice
