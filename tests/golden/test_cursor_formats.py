"""Stored positions in the data resume, in the cursor's format and in those that it has replaced."""

from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.state.cursor.conftest import risks, said
from tests.state.cursor.loops import Rows, attempt, undisturbed
from tests.support.state.datasets import Augmented, Endless, OwnCursor, loader_of

from zrun.core.guard import Guard
from zrun.integrations.lightning.data_position import DataPosition
from zrun.state.data.passes import EpochPlan
from zrun.state.data.seeding import GlobalSeeds
from zrun.state.loaders.cursor import Cursor
from zrun.state.marks import packing
from zrun.state.session.stream_pass import StreamPass

pytestmark = pytest.mark.forks

__all__ = ["risks", "said"]

FOLDER = Path(__file__).with_name("cursor-1")
JOBS = {
    "stream": (partial(loader_of, Augmented), 30),
    "workers": (partial(loader_of, Augmented, num_workers=2), 25),
    "attributes": (partial(loader_of, OwnCursor), 7),
}


@pytest.mark.parametrize("name", JOBS)
def test_a_stored_position_resumes(name, said):
    make, batches = JOBS[name]
    steps, _ = attempt(make, packing.unpack((FOLDER / name).read_text()), epochs=1)
    assert steps == undisturbed(make, epochs=1)[batches:]
    assert (said.seeks(), said.risks) == (name != "attributes", [])


def test_a_session_of_an_earlier_release_continues_from_its_loaders_state():
    loader = Rows()
    plan = EpochPlan(40, frozenset(), int, GlobalSeeds(0, 0, 0), bool, max)
    stream = StreamPass(loader, plan, Cursor([loader]), seeds_reads=True)
    stream.resume({"next": None, "loader": {"row": 40, "passes": 1}}, pytest.fail)
    assert stream.read() == 10_041
    assert stream.state_dict()["streams"][0]["position"] == 41


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::FutureWarning")
def test_a_fit_of_an_earlier_release_continues_from_its_loaders_state():
    from lightning.pytorch.loops.fetchers import _PrefetchDataFetcher
    from lightning.pytorch.utilities import CombinedLoader

    earlier = Endless()
    batches = iter(earlier)
    _trained, ahead = next(batches), next(batches)
    own = {"loaders": [earlier.state_dict()], "ahead": [(ahead, 1, 0)]}
    reader = {"batches": 1, "own": {}, "start": None, "recent": [], "digest": None}

    fetcher = _PrefetchDataFetcher()
    fetcher.setup(CombinedLoader(Endless()))
    epoch_loop = SimpleNamespace(val_loop=SimpleNamespace(_combined_loader=None))
    loop = SimpleNamespace(_data_fetcher=fetcher, _combined_loader=fetcher.combined_loader, epoch_loop=epoch_loop)
    managed = SimpleNamespace(guard=Guard("position", pytest.fail), gather=None)
    trainer = SimpleNamespace(fit_loop=loop, current_epoch=0, max_steps=10, max_epochs=-1)
    position = DataPosition(trainer, managed)
    position.load_state_dict({"reader": reader, "at_first_read": None, "own": own, "fetched": [2, False]})
    position.replay(seeded=False)
    assert [next(fetcher)[0] for _ in range(2)] == [ahead, next(batches)]


def record():
    FOLDER.mkdir()
    for name, (make, batches) in JOBS.items():
        (FOLDER / name).write_text(packing.pack(attempt(make, stop=(0, batches))[1]))


if __name__ == "__main__":
    record()
