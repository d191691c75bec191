"""The step that the headline of an error names, at each place of a loop."""

import pytest
import torch
from tests.decisions.playbook import fails, raised, running
from tests.worker.hooked import install
from torch.utils.data import DataLoader, IterableDataset

from zrun.core.ipc.heartbeat import Phase, create_heartbeat, heartbeat_path
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.core.ipc.settings import RankSettings
from zrun.decisions.views.incidents import incident_summary
from zrun.watch.errors.step_of_error import describe_step
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.framework import framework_steps_of
from zrun.watch.steps.training import StepSource, training_of

__all__ = ["install"]

SAMPLES = list(torch.arange(5.0).reshape(5, 1))


class Stream(IterableDataset):
    def __iter__(self):
        return iter(SAMPLES)


@pytest.fixture
def rank(tmp_path, install):
    path = heartbeat_path(tmp_path, 0)
    create_heartbeat(path, 0, 1, 0.0)
    rank = RankContext(0, 1, 1, RankSettings(), heartbeat=HeartbeatWriter(path))
    rank.enter_phase(Phase.SETUP)
    install(rank, "steps", "data-loader", "batch-ids")
    return rank


def place(rank):
    headline = raised(0, where=None, **describe_step(rank)).headline()
    return headline.partition("(")[2].removesuffix(")")


def train(rank, batches):
    """Return the place of each forward pass."""
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    places = []
    for batch in batches:
        places.append(place(rank))
        model(batch).sum().backward()
        optimizer.step()
    return places


def read_ahead(loader):
    batches = iter(loader)
    current = next(batches)
    for upcoming in batches:
        yield current
        current = upcoming
    yield current


@pytest.mark.parametrize("dataset", [SAMPLES, Stream()], ids=["list", "stream"])
@pytest.mark.parametrize("wrap", [iter, read_ahead])
def test_a_plain_loop_is_in_a_step_while_it_has_a_training_batch(rank, dataset, wrap):
    assert place(rank) == ""
    assert train(rank, wrap(DataLoader(dataset))) == ["step 1", "step 2", "step 3", "step 4", "step 5"]
    assert place(rank) == "after step 5"

    with torch.no_grad():
        assert {place(rank) for _ in DataLoader(dataset)} == {"after step 5"}


def test_a_failed_read_belongs_to_its_step(rank):
    with pytest.raises(TypeError):
        train(rank, DataLoader([*SAMPLES, None]))
    assert place(rank) == "step 6"


def test_without_a_loader_only_completed_steps_are_known(rank):
    assert train(rank, SAMPLES[:2]) == ["", "after step 1"]
    assert place(rank) == "after step 2"


def test_a_restarted_plain_loop_does_not_take_its_first_batch_for_step_1(rank):
    rank.attempt = 2
    assert train(rank, DataLoader(SAMPLES[:1])) == [""]


def test_the_step_of_a_framework_ends_with_its_update(rank):
    steps = framework_steps_of(rank)
    steps.on_train_begin(29, None)
    assert place(rank) == "after step 29"

    steps.on_step_begin(30)
    assert place(rank) == "step 30"

    steps.on_step_end(30)
    assert place(rank) == "after step 30"

    steps.on_step_begin(31)  # the read that finds the end of a stream
    rank.enter_phase(Phase.EVAL)
    assert place(rank) == "after step 30"


def test_the_step_of_a_session_includes_the_phases_in_its_body(rank):
    training = training_of(rank)
    training.begin(StepSource.SESSION, 29)
    training.begin_step(30)
    rank.enter_phase(Phase.OWN, "forward")
    assert place(rank) == "step 30"

    training.count_step(30)
    assert place(rank) == "after step 30"


@pytest.mark.parametrize(
    ("phase", "batch", "is_named"),
    [("eval", "b-8dedbf0a5552", True), ("save", "b-8dedbf0a5552", False), ("eval", "e0-s000005-42713872", False)],
)
def test_after_a_step_only_the_batch_of_an_evaluation_is_named(phase, batch, is_named):
    failure = raised(1, step=5, after_step=5, phase=phase, batch=batch)
    assert (batch in failure.headline()) == is_named


def test_an_error_stays_in_its_step_when_the_rank_leaves_the_loop():
    job = fails(running(), 1, raised(1, step=61, completed_step=60), step=60).job
    summary = incident_summary(job, job.incidents[0])
    assert (summary["step"], summary["after_step"]) == (61, None)
