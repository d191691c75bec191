"""One journal with the history of every job in a release's machine tests, and what the release decided."""

from collections import defaultdict
from contextlib import closing
from unittest.mock import patch

import pytest
from tests.decisions.playbook import After, fails, goes_on, raised, running
from tests.errors.cells import real_cells
from tests.errors.simulated import SimulatedJob
from tests.golden.formats import as_json, samples
from tests.simulation.stories import play

from zrun.coordinator.journal.log import Journal, Listener
from zrun.decisions.actions import RecordNodeFault, SendDesiredState
from zrun.decisions.events import Command, Event
from zrun.decisions.job.machine import JobMachine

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


def decide(machine, entry):
    """Handle the entry and return the resulting decisions, without any wording."""
    actions, job = machine.handle(entry.event, entry.n, entry.at), machine.job
    return as_json(
        {
            "stage": job.stage,
            "deadline": job.due,
            "attempts": [(a.number, a.nodes, a.outcome, a.resume, a.completed) for a in job.attempts[-2:]],
            "incidents": [_incident(incident) for incident in job.incidents[-2:]],
            "checkpoints": [checkpoint.step for checkpoint in job.checkpoints],
            "quarantined": job.quarantined,
            "budgets": (sorted(job.spent.by_class.items()), job.spent.restarts, job.spent.without_progress),
            "orders": [
                (action.node, _order(action.order)) for action in actions if isinstance(action, SendDesiredState)
            ],
            "strikes": [action.node for action in actions if isinstance(action, RecordNodeFault)],
        }
    )


def _incident(incident):
    cause = incident.verdict and (incident.verdict.rank, incident.verdict.node, incident.verdict.followed)
    return incident.number, incident.fault, incident.suspicion, incident.open, cause


def _order(order):
    run = order.run and (order.run.node_rank, order.run.nnodes, order.run.resume, order.run.fresh, order.run.lease)
    return order.attempt, run, order.ending and order.ending.how, order.release, order.save, bool(order.spare)
