"""Journals and frames of earlier releases keep their meaning, and replay never changes a past decision."""

import json
import lzma
import shutil
from contextlib import closing
from dataclasses import fields
from pathlib import Path

import msgspec
import pytest
from tests.decisions.playbook import After, Playbook, heard, submitted
from tests.golden import formats, histories
from tests.support.coordinator.world import world  # noqa: F401 - a fixture
from tests.support.golden.releases import GOLDEN, each_release, without_new_fields

from zrun.coordinator.journal.log import Journal, JournalError, Listener
from zrun.core.diagnosis.failure import Failure
from zrun.decisions.events import Command, CoordinatorStarted, RankEnded
from zrun.decisions.job.machine import JobMachine
from zrun.decisions.policy import CURRENT_POLICY, Policy
from zrun.decisions.views.status import job_view


def samples_of(release):
    return [json.loads(line) for line in (release / "formats.jsonl").read_text().splitlines()]


def test_the_journal_of_a_real_job_replays_to_the_same_status(tmp_path):
    then = json.loads((GOLDEN / "0.1.0" / "shown.json").read_text())
    machine = JobMachine(then["job"])
    with closing(Journal(Path(shutil.copy(GOLDEN / "0.1.0" / "journal.db", tmp_path)))) as journal:
        for entry in journal.replay():
            machine.handle(entry.event, entry.n, entry.at)
    assert without_new_fields(formats.as_json(job_view(machine.job, journal.last_event_at, {})), then) == then


@each_release
def test_every_event_and_frame_decodes_to_the_same_fields(release):
    for sample in samples_of(release):
        *_, decode = formats.CODECS[sample["codec"]]
        decoded = formats.as_json(decode(bytes.fromhex(sample["hex"])))
        assert without_new_fields(decoded, sample["value"]) == sample["value"]


@each_release
def test_replay_repeats_every_decision(release, tmp_path):
    (tmp_path / "journal.db").write_bytes(lzma.decompress((release / "histories.db.xz").read_bytes()))
    entries, tags = histories.read(tmp_path / "journal.db"), set()
    for job, decisions in json.loads(lzma.decompress((release / "decisions.json.xz").read_bytes())).items():
        machine = JobMachine(job)
        for entry, decision in zip(entries[job], decisions, strict=True):
            assert histories.decide(machine, entry) == decision, f"see decisions/policy.py: {entry}"
            tags.add(entry.event.__struct_config__.tag)
    assert tags == {sample["value"]["e"] for sample in samples_of(release) if sample["codec"] == "event"}

    # An event holds its failures as plain dicts, so formats.jsonl lacks their keys. An unknown one would be ignored.
    events = [entry.event for history in entries.values() for entry in history if isinstance(entry.event, RankEnded)]
    failures = [failure for event in events for failure in event.failures if "kind" in failure]  # not the sample
    assert set().union(*failures) <= {field.name for field in fields(Failure)}


def test_the_notice_of_a_slow_save_still_ends_the_ranks(tmp_path):
    (tmp_path / "journal.db").write_bytes(lzma.decompress((GOLDEN / "0.6.0" / "histories.db.xz").read_bytes()))
    notice = Command("save_too_slow", options={"why": "too slow"})
    states = set()
    for job, entries in histories.read(tmp_path / "journal.db").items():
        if any(entry.event == notice for entry in entries):
            machine = JobMachine(job)
            for entry in entries:
                machine.handle(entry.event, entry.n, entry.at)
            if "too slow" in machine.job.reason:
                states.add(machine.job.state)
    assert states == {"STOPPED", "PREEMPTED"}


def test_an_unfinished_job_keeps_its_past_and_adopts_new_rules_at_the_upgrade():
    play = Playbook()
    play.given(msgspec.structs.replace(submitted(play.spec), policy=Policy.V1))
    play.given(*(heard("a", boot=f"life-{n}") for n in range(10)), CoordinatorStarted(CURRENT_POLICY))
    assert (play.job.state, play.job.attempt) == ("STARTING", 10), "V1 has no limit on crash loops"
    job = play.given(heard("a", boot="upgraded"), After(5)).done()
    assert (job.state, job.attempt) == ("FAILED", 10)


def test_a_coordinator_journals_its_policy(world):  # noqa: F811
    assert [entry.event.policy for entry in world().journal.entries[:2]] == [CURRENT_POLICY] * 2


def test_a_journal_with_a_newer_policy_is_refused(tmp_path):
    with closing(Journal(tmp_path / "journal.db")) as journal:
        journal.start(Listener(lambda _: None, lambda _: None))
        journal.append(None, 0.0, CoordinatorStarted(CURRENT_POLICY + 1))
    with pytest.raises(JournalError, match="newer zrun"):
        histories.read(tmp_path / "journal.db")
