"""A command recognizes the launch that it made under an earlier version. Run this module to record a new format."""

import os
import tempfile
from pathlib import Path
from unittest import mock

from zrun.core.ipc.command_folder import CommandContext, CommandFolder
from zrun.core.run_dir import RunFolder
from zrun.launch import finished_launches
from zrun.launch.command_part import describe_launch
from zrun.spec.job import JobSpec

RUN = RunFolder(Path(__file__).parent / "launch-1")


def describe(scratch, *, rate, port):
    context = CommandContext(["bash", "train.sh"], "train", "/project", "/project/runs", "python")
    folder = CommandFolder(scratch)
    folder.create(context)
    spec = JobSpec("train", ["train.py", "--lr", rate, "--port", port, "--out", "out/20260101-1200"])
    with mock.patch.dict(os.environ, clear=True):
        return describe_launch(spec, folder, context)


def test_the_same_launch_is_recognized_with_another_port(tmp_path):
    now = describe(tmp_path, rate="0.1", port="30000")
    (earlier,) = finished_launches.find_earlier([RUN], now, "first")
    assert now.is_same_launch(earlier.record)
    assert now.has_same_results(earlier.record)


def test_a_launch_with_another_argument_is_not(tmp_path):
    now = describe(tmp_path, rate="0.2", port="20000")
    (earlier,) = finished_launches.find_earlier([RUN], now, "first")
    assert not now.is_same_launch(earlier.record)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as path:
        record = describe(Path(path), rate="0.1", port="20000")
    RUN.root.mkdir()
    record.write(record.path(RUN, "first"))
