"""The events in the journals of earlier releases keep their meaning."""

import json
import lzma
import shutil
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from tests.golden import formats, histories, shown
from tests.support.coordinator.world import world  # noqa: F401 - a fixture
from tests.support.golden.releases import GOLDEN, each_release, without_new_fields

from zrun.coordinator.journal.log import Journal, JournalError, Listener
from zrun.core.release import RELEASE
from zrun.decisions.events import CoordinatorStarted, Event, FactsRestored
from zrun.decisions.job.machine import JobMachine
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
def test_every_event_decodes_to_the_same_fields(release):
    for sample in (sample for sample in samples_of(release) if sample["codec"] == "event"):
        decoded = formats.as_json(msgspec.msgpack.decode(bytes.fromhex(sample["hex"]), type=Event))
        stored = {name: value for name, value in sample["value"].items() if name != "policy"}  # journal 1's rules
        assert without_new_fields(decoded, stored) == stored


def test_a_journal_of_format_2_gives_the_facts_that_it_has_restored(tmp_path):
    (tmp_path / "journal.db").write_bytes(lzma.decompress((GOLDEN / "journal-2" / "journal.db.xz").read_bytes()))
    then = json.loads((GOLDEN / "journal-2" / "facts.json").read_text())
    ((job, entries),) = [history for history in histories.read(tmp_path / "journal.db").items() if history[0]]
    # With only the first of the earlier events, all the facts must come from the correction.
    machine = histories.replay(
        job, [entries[0], *(entry for entry in entries if isinstance(entry.event, FactsRestored))]
    )
    assert without_new_fields(shown.select_facts(formats.as_json(job_view(machine.job, 0.0, {}))), then) == then


def test_a_coordinator_journals_its_release(world):  # noqa: F811
    assert world().journal.entries[0].event == CoordinatorStarted(RELEASE)


def test_a_journal_of_a_newer_release_is_refused(tmp_path):
    with closing(Journal(tmp_path / "journal.db")) as journal:
        journal.start(Listener(lambda _: None, lambda _: None))
        journal.append(None, 0.0, CoordinatorStarted("99.0.0"))
    with pytest.raises(JournalError, match="newer zrun"):
        histories.read(tmp_path / "journal.db")
