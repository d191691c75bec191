"""A coordinator learns the same from a stored job's journal and files."""

import json
from unittest.mock import MagicMock

from tests.golden import histories
from tests.golden.records.conftest import each_release, launch_of

from zrun.client.stored import read_launches
from zrun.coordinator.jobs.series import Series
from zrun.coordinator.launch_messages import LaunchMessages
from zrun.decisions.job.machine import JobMachine
from zrun.decisions.views.status import verdict_view
from zrun.spec.job import spec_from_dict


def replay_verdict(run):
    machine = JobMachine(run.job)
    for entry in histories.read(run.journal)[run.job]:
        machine.handle(entry.event, entry.n, entry.at)
    return verdict_view(machine.job)


@each_release("failed-stream")
def test_a_skipped_step_is_known_with_its_data(run):
    skipped = replay_verdict(run)["skipped_data"]
    assert skipped.keys() == json.loads(run.verdict_file.read_text())["skipped_data"].keys()
    assert list(skipped.values()) == ["step 11, in which rank 0 raised on batch 11 of the stream"]


@each_release("failed-stream")
def test_the_time_of_the_saves_stays_with_its_attempts(run):
    stored = json.loads((run.root / "series.json").read_text())
    assert stored["saving_s"] > 0
    expected = stored.get("saving_by_attempt", {"0": stored["saving_s"]})  # 0.6.0 has only the total
    assert Series(run, None).to_dict()["saving_by_attempt"] == expected


@each_release("records-resized")
def test_an_attempt_has_its_old_and_its_new_global_batch(run):
    assert [attempt["global_batches"] for attempt in replay_verdict(run)["attempts"]] == [[], [2, 4]]


@each_release("records-resized")
def test_a_job_keeps_its_options_for_sbatch(run):
    slurm = spec_from_dict(json.loads((run.root / "spec.json").read_text())).slurm
    assert (slurm.time_s, slurm.options) == (7200, ["--constraint=h100"])


@each_release("records-launch")
def test_an_incident_has_the_path_of_each_rank(run):
    paths = replay_verdict(launch_of(run))["incidents"][-1]["paths"]
    places = sorted((path["ranks"], path["collective"], path["exited"]) for path in paths)
    assert places == [([0], "all_reduce", False), ([1], None, True)]


@each_release("records-launch")
def test_a_command_finds_the_notification_of_its_launch(run):
    messages = LaunchMessages(MagicMock()).read(MagicMock(folder=run))
    assert [(message.on, message.facts["job"]) for message in messages] == [("failed", launch_of(run).job)]


@each_release("records-launch", since=(0, 8))
def test_an_incident_has_the_condition_of_an_exit_and_the_lengths_of_the_loaders(run):
    details = "\n".join(replay_verdict(launch_of(run))["incidents"][-1]["details"])
    assert "`if step == LEAVES_AT and dist.get_rank() == 1`" in details
    assert "9 batches on rank 0; 8 batches on rank 1" in details


@each_release("records-launch")
def test_a_command_lists_its_launch(run):
    assert read_launches(run) == [launch_of(run).job]
