"""`run.updates`, and the seed that a run takes from its script."""

import json
import subprocess
import sys
from unittest.mock import patch

import pytest
import torch.distributed as dist
from tests.support.state.scripts import Run, loop

from zrun.core.release import stamp
from zrun.formats.batches.step_seeds import derive_seeds
from zrun.formats.checkpoint.directory import scan
from zrun.state.components import verified_state


@pytest.fixture(scope="module", autouse=True)
def process_group():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


@pytest.fixture
def run(tmp_path):
    return Run(tmp_path)


def saving_as_earlier_releases():
    return patch.object(verified_state, "SESSION_KEY", "never/read")


SUBCLASS = """
class Own(torch.optim.Adam):
    def step(self):
        super().step()
optimizer = Own(model.parameters())
"""
OVERFLOW = """
scaler.scale(model(batch).sum() * (torch.inf if run.step % 3 else 1)).backward()
scaler.step(optimizer); scaler.update(); optimizer.zero_grad()
"""
UPDATES = {
    "accumulation": ("", "if index % 2: optimizer.step(); optimizer.zero_grad()", 0.5),
    "two on a batch": ("", "optimizer.step(); optimizer.step(); optimizer.zero_grad()", 2),
    "subclass": (SUBCLASS, "optimizer.step(); optimizer.zero_grad()", 1),
    "two optimizers": (
        "optimizer = [torch.optim.SGD(layer.parameters()) for layer in model]",
        "for one in optimizer: one.step(); one.zero_grad()",
        1,
    ),
    "skipped by a scaler": ("scaler = torch.amp.GradScaler('cpu')", OVERFLOW, 1),
}


@pytest.mark.parametrize("kind", UPDATES)
def test_updates_count_on_across_a_restart(run, kind):
    setup, step, per_step = UPDATES[kind]
    script = loop(setup, f"{step}\nseen.append(run.updates)", learn="update=False")
    assert run.attempt(script, save=14) + run.attempt(script) == []
    assert run.seen == [int(step * per_step) for step in range(1, 31)]


@pytest.mark.parametrize(("optimizer", "updates"), [("Adam", 7), ("SGD", 14)])
def test_updates_after_a_save_of_an_earlier_release(run, optimizer, updates):
    setup = f"optimizer = torch.optim.{optimizer}(model.parameters())"
    script = loop(setup, epoch="seen.append(run.updates)", learn="update=index % 2")
    with saving_as_earlier_releases():
        run.attempt(script, save=14)
    run.attempt(script)
    assert run.seen == [0, 5, updates, updates + 3]


def test_updates_are_known_in_the_with_block_and_not_before(run):
    script = """
    model, optimizer, loader = build()
    run = Session(model=model, optimizer=optimizer, data=loader)
    {}
    with run:
        seen.append(run.updates)
        for batch in run.steps(9):
            fault(run)
            learn(model, optimizer, batch)
    """
    assert run.attempt(script.format(""), save=4) + run.attempt(script.format("")) == []
    assert run.seen == [0, 4]
    assert "run.updates is read before" in run.attempt(script.format("run.updates"), strict=False)[0]


def test_a_first_step_without_an_update_verifies_the_resume(run):
    script = loop(learn="update=run.step % 5 == 0")
    run.attempt(script, save=5, crash=8)
    assert run.attempt(script, crash=7) == []
    assert {note["part"] for note in run.notes if "part" in note} == {"optimizer", "data"}
    assert [note["equal"] for note in run.notes if "equal" in note] == [True]


def seeded(seed, loader="torch.utils.data.DataLoader(Noise(), 4)"):
    setup = f"""
    class Noise(torch.utils.data.Dataset):
        def __len__(self): return 40
        def __getitem__(self, index): return torch.rand(4)
    loader = {loader}
    torch.manual_seed({seed})
    """
    return loop(setup, "seen.extend([batch.sum().item(), torch.rand(()).item()])")


def draws(folder, script, rng="derived", **settings):
    run = Run(folder)
    assert run.attempt(script, rng=rng, **settings) == []
    return run.seen


@pytest.mark.parametrize("loader", ["torch.utils.data.DataLoader(Noise(), 4)", "Loader(Noise(), global_batch=4)"])
def test_the_scripts_seed_acts_like_the_jobs_unless_that_is_set(tmp_path, loader):
    first = draws(tmp_path / "a", seeded(1, loader))
    assert set(first).isdisjoint(draws(tmp_path / "b", seeded(2, loader)))
    assert draws(tmp_path / "c", seeded(2, loader), seed=1) == first
    assert draws(tmp_path / "d", seeded(2, loader), seed_explicit=True) == draws(tmp_path / "e", seeded(0, loader))


def test_by_default_the_jobs_seed_acts_on_the_data_and_the_scripts_on_the_steps(tmp_path):
    first, second = (draws(tmp_path / str(seed), seeded(seed), rng=None) for seed in (1, 2))
    mixed = draws(tmp_path / "mixed", seeded(2), rng=None, seed=1)
    assert set(first).isdisjoint(second)
    assert (mixed[::2], mixed[1::2]) == (first[::2], second[1::2])


@pytest.mark.parametrize(("save", "rng"), [(14, None), (14, "derived"), (None, "derived")])
def test_a_run_keeps_a_seed_from_the_clock(run, tmp_path, save, rng):
    run.attempt(seeded(1), save=save, crash=15, rng=rng)
    if save:
        (tmp_path / "seed.json").unlink()
    assert run.attempt(seeded(2), rng=rng) == []
    assert run.seen[-60:] == draws(tmp_path / "undisturbed", seeded(1), rng)
    assert json.loads((tmp_path / "seed.json").read_text()) == stamp({"seed": 1})


def test_an_unseeded_script_gets_its_own_seed_without_the_launcher_too():
    script = (
        "import torch; from zrun.worker import Session\nseed = torch.initial_seed()\n"
        "with Session() as run: [*run.steps(1)]; print(seed, torch.initial_seed())"
    )
    printed = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout
    from_entropy, of_step = map(int, printed.split()[-2:])
    assert of_step == derive_seeds(from_entropy % 2**31, 0, 1).torch


def test_a_run_of_an_earlier_release_keeps_its_seed(run, tmp_path):
    with saving_as_earlier_releases():
        run.attempt(seeded(5), save=14, seed_explicit=True, rng="derived")
    assert run.attempt(seeded(5), save=22) + run.attempt(seeded(5)) == []
    assert run.seen == draws(tmp_path / "undisturbed", seeded(0))


def test_the_stored_record_has_its_first_format(run, tmp_path):
    """Later releases must read these keys, so treat this as a recorded file."""
    run.attempt(loop("torch.manual_seed(5)\ncount = 0", "count += 2"), save=4)
    assert scan(tmp_path / "checkpoints")[0].manifest.values["session/record"] == {
        "seed": 5,
        "updates": 4,
        "variables": {"counters": {"main:count": 8}, "unsaved": {}},
        "optimizer": stamp(
            {"groups": [{"lr": 0.1, "betas": [0.9, 0.999], "eps": 1e-08, "weight_decay": 0}], "global_batch": 4}
        ),
    }
