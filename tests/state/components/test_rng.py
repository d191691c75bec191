"""All randomness of a step follows from seed, rank and step."""

import random
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
import torch
from tests.support.state.checkpointer import Folder, Job, save

from zrun.state.components import rng
from zrun.state.components.train_state import TrainState
from zrun.watch.objects.global_states import preserve_states


def draws() -> tuple[float, float, float]:
    return random.random(), float(np.random.random()), torch.rand(1).item()  # noqa: NPY002 - the stream scripts use


def test_the_same_triple_gives_the_same_draws_everywhere() -> None:
    rng.seed_step(0, 1, 40)
    first = draws()
    draws()
    rng.seed_step(0, 1, 40)
    assert draws() == first


@pytest.mark.long
def test_the_first_draw_of_a_process_is_seeded_though_numpy_imports_its_generators_late() -> None:
    program = (
        "import numpy as np; from zrun.state.components import rng; rng.seed_step(0, 1, 40); first = np.random.random();"
        "rng.seed_step(0, 1, 40); assert np.random.random() == first"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_neighbouring_triples_are_unrelated() -> None:
    seen = set()
    for seed in range(3):
        for rank in range(4):
            for step in range(50):
                rng.seed_step(seed, rank, step)
                seen |= set(draws())
    assert len(seen) == 3 * 4 * 50 * 3


@pytest.mark.parametrize("seed", [-1, 0, 2**63, 2**64 - 1])
def test_any_seed_will_do(seed: int) -> None:
    rng.seed_step(seed, 0, 1)
    first = draws()
    rng.seed_step(seed, 0, 1)
    assert draws() == first


def test_seeding_is_cheap_and_initializes_no_device(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "numpy")
    fastest = 1.0
    for step in range(200):
        begun = time.perf_counter()
        rng.seed_step(0, 0, step)
        fastest = min(fastest, time.perf_counter() - begun)
    assert fastest < 50e-6
    assert not torch.cuda.is_initialized()  # type: ignore[no-untyped-call]


def test_generator_states_can_be_captured_and_restored() -> None:
    rng.seed_step(1, 2, 3)
    held = rng.capture()
    first = draws()
    rng.seed_step(9, 9, 9)
    rng.apply(held)
    assert draws() == first


def job_with_generators() -> Job:
    job = Job()
    job.train_state = TrainState(job.model, streams=rng.RngState(seed=0, rank=0))
    return job


def test_a_checkpoint_keeps_the_normal_values_that_numpy_and_python_have_cached(tmp_path: Path) -> None:
    """Both compute normal values in pairs, and keep the second for the next draw."""

    def normal_draws() -> tuple[float, float]:
        return float(np.random.standard_normal()), random.gauss()  # noqa: NPY002 - the stream scripts use

    rng.seed_step(1, 2, 3)
    normal_draws()
    save(Folder(tmp_path).open(), job_with_generators(), 1)
    expected = normal_draws()
    Folder(tmp_path).restore(job_with_generators())
    assert normal_draws() == expected


def test_a_checkpoint_keeps_the_generator_of_each_gpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    generators = (torch.Generator().manual_seed(1), torch.Generator().manual_seed(2))
    monkeypatch.setattr(rng, "device_generators", lambda: generators)

    def device_draws() -> list[float]:
        return [torch.rand(1, generator=generator).item() for generator in generators]

    device_draws()
    save(Folder(tmp_path).open(), job_with_generators(), 1)
    expected = device_draws()
    Folder(tmp_path).restore(job_with_generators())
    assert device_draws() == expected


def test_what_is_drawn_and_seeded_inside_leaves_no_trace_in_the_streams() -> None:
    rng.seed_step(1, 2, 3)
    expected = draws()
    rng.seed_step(1, 2, 3)
    with preserve_states():
        rng.seed_step(4, 5, 6)
        assert draws() != expected
    assert draws() == expected


def test_a_stream_that_has_no_generator_any_more_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    held = rng.capture() | {"cuda": [torch.zeros(16, dtype=torch.uint8)]}
    monkeypatch.delitem(sys.modules, "numpy")
    cuda, numpy = rng.apply(held)
    assert "1 CUDA devices were saved, 0 are in use here" in cuda
    assert "not imported NumPy" in numpy
