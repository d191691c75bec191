"""A command recognizes the launch that it made under an earlier version. Run this module to record a new format."""

import os
import time
from pathlib import Path
from unittest import mock

import pytest

from zrun.core.ipc.command_folder import CommandContext
from zrun.core.run_dir import RunFolder
from zrun.launch import command_record, finished_launches, launch_command, launch_record
from zrun.launch.command_record import CommandRecord
from zrun.launch.launch_record import LaunchRecord
from zrun.migrations import launch_records
from zrun.spec.job import JobSpec

HERE = Path(__file__).parent
CONTEXT = CommandContext(["bash", "train.sh"], "train", "/project", "/project/runs", "python")
SET = {"LORA_RANK": "8"}


def describe(rate, port, variables=SET):
    arguments = ["train.py", "--lr", rate, "--port", port, "--out", "out/20260101-1200"]
    spec = JobSpec("train", arguments, workdir="/project")
    with mock.patch.dict(os.environ, variables, clear=True):
        return launch_command.describe(spec, CONTEXT, time.time()), launch_records.old_digest(spec, CONTEXT)


@pytest.mark.parametrize(("rate", "port", "differing"), [("0.1", "30000", ()), ("0.2", "20000", (2,))])
def test_format_1_tells_another_port_from_another_argument(rate, port, differing):
    now, old_command = describe(rate, port)
    earlier = finished_launches.find_earlier(RunFolder(HERE / "launch-1"), "first", old_command)
    changed = launch_records.compare_words(earlier.record.words, now.own_words, ())
    assert (changed.words, changed.has_moved) == (differing, False)


@pytest.mark.parametrize(
    ("rate", "port", "variables", "differing"),
    [("0.1", "30000", SET, ((), ())), ("0.2", "20000", SET, ((4,), ())), ("0.1", "20000", {}, ((), ("LORA_RANK",)))],
)
def test_format_2_also_tells_another_variable(rate, port, variables, differing):
    run = RunFolder(HERE / "launch-2")
    now, old_command = describe(rate, port, variables)
    record = command_record.read(run.root)
    changed = now.identity.with_hashed_texts(record.folder.job).compare(record.identity)
    assert (changed.words, changed.variables) == differing
    earlier = finished_launches.find_earlier(run, "first", old_command)
    assert earlier.was_launched_by(now.caller)
    assert (earlier.record.variables, earlier.record.withheld) == (SET | {"UNSET": None}, ["HF_TOKEN"])


if __name__ == "__main__":
    folder = RunFolder(HERE / "launch-2")
    folder.root.mkdir()
    invocation, _ = describe("0.1", "20000")
    CommandRecord.of(RunFolder(Path("/project/runs/train-000000")), invocation.identity, has_twin=False).write(
        folder.root
    )
    launch = LaunchRecord(
        0, invocation.caller.with_hashed_texts(folder.job), SET | {"UNSET": None}, ["HF_TOKEN"], ["/project/a.pt"]
    )
    launch.write(launch_record.locate(folder, "first"))
