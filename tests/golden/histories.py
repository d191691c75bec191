"""One journal with the history of every job in a release's machine tests, and how each has ended there."""

import json
import lzma
import tempfile
from collections import defaultdict
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest
from tests.decisions.playbook import After, fails, goes_on, raised, running
from tests.errors.cells import real_cells
from tests.errors.simulated import SimulatedJob
from tests.golden.formats import as_json, samples
from tests.simulation.stories import play

from zrun.coordinator.embedded import launch_commands
from zrun.coordinator.journal.log import Journal, Listener
from zrun.decisions.events import Command, CoordinatorStarted, Event, NodeHeard, TimerFired
from zrun.decisions.job.machine import JobMachine
from zrun.decisions.views.status import verdict_view
from zrun.wire.report import Doing

JOURNAL = "histories.db.xz"
ENDINGS = "endings.json.xz"
SIMULATIONS = 30
_DEVICE_ERRORS = ("device-side assert triggered", "uncorrectable ECC error encountered", "CUBLAS_STATUS_ALLOC_FAILED")


def record(path):
    """Run in the release's checkout."""
    histories, handle = defaultdict(list), JobMachine.handle

    def recording(machine, event, number, now):
        histories[machine].append((now, event))
        return handle(machine, event, number, now)

    with patch.object(JobMachine, "handle", recording):
        # test_transitions generates thousands of histories, and the view tests build very large ones.
        selection = "not (test_transitions or views)"
        assert pytest.main(["-q", "--assert=plain", "-p", "no:cacheprovider", "tests/decisions", "-k", selection]) == 0
        for seed in range(SIMULATIONS):
            play(seed)
        for cell in real_cells():
            SimulatedJob(cell, has_snapshots=False, has_long_setup=True).run()
        running().given(*(event for event in samples(Event) if not isinstance(event, Command)))
        for text in _DEVICE_ERRORS:
            job, failure = running(), raised(1, "RuntimeError", message=f"CUDA error: {text}", batch="e0-s000061-0")
            for attempt in (1, 2):
                fails(goes_on(job, attempt), attempt, failure, step=60).given(After(5))
    with closing(Journal(path)) as journal:
        journal.start(Listener(lambda _: None, lambda _: None))
        for number, history in enumerate({repr(history): history for history in histories.values()}.values()):
            for now, event in history:
                journal.append(f"job-{number}", now, event)


def read(path):
    """Return the journal's entries by job."""
    histories = defaultdict(list)
    with closing(Journal(path)) as journal:
        for entry in journal.replay():
            histories[entry.job].append(entry)
    return histories


def replay(job, entries):
    machine = JobMachine(job)
    for entry in entries:
        machine.handle(entry.event, entry.n, entry.at)
    return machine


def describe_ending(machine, now):
    """Return the job's verdict without its wording, and the plan with which a launch after a kill would go on."""
    verdict = as_json(verdict_view(machine.job))
    for incident in verdict["incidents"]:
        incident.update(dict.fromkeys(("last_lines", "frames", "because", "details"), ()))

    def send(event, at):
        machine.handle(event, 0, at)

    job = machine.job
    send(CoordinatorStarted(), now)
    for command in launch_commands(job, {"relaunched": True, "fenced": "Slurm"}, changed=False, just_finished=False):
        send(command, now)
    for number in range(job.spec.nodes_max):
        send(NodeHeard(f"new-{number}", "new", Doing.IDLE, 0, 0, devices=tuple(range(8))), now)
    send(TimerFired(), now + 3600)
    order = job.nodes["new-0"].order
    return {"verdict": verdict, "plan": as_json(order.run) if order else None}


def read_release(release):
    """Return the entries and the ending of each of the release's histories."""
    with tempfile.TemporaryDirectory() as temporary:
        journal = Path(temporary, "journal.db")
        journal.write_bytes(lzma.decompress((release / JOURNAL).read_bytes()))
        entries = read(journal)
    endings = json.loads(lzma.decompress((release / ENDINGS).read_bytes()))
    return {job: (entries[job], ending) for job, ending in endings.items()}


def record_release(release):
    with tempfile.TemporaryDirectory() as temporary:
        record(journal := Path(temporary, "journal.db"))
        endings = {job: describe_ending(replay(job, entries), entries[-1].at) for job, entries in read(journal).items()}
        (release / JOURNAL).write_bytes(lzma.compress(journal.read_bytes()))
    (release / ENDINGS).write_bytes(lzma.compress(json.dumps(endings).encode()))
