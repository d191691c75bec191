"""Seeds and file hooks of unedited scripts."""

import random

import numpy as np
import pytest
import torch
from tests.worker.hooked import install

from zrun.core import env
from zrun.core.ipc.settings import RankSettings
from zrun.state.components.rng import seed_step
from zrun.watch.rank.context import RankContext
from zrun.worker.startup import seeds
from zrun.worker.startup.script_imports import imports_zrun


def draw():
    return random.random(), np.random.rand(), torch.rand(1).item()  # noqa: NPY002


__all__ = ["install"]


@pytest.fixture
def draws(tmp_path, monkeypatch):
    monkeypatch.setattr(seeds, "_on_api_use", [])

    def run(source="", job="a", rank=0, attempt=1, **settings):
        monkeypatch.setenv(env.JOB, job)
        (tmp_path / "train.py").write_text(source)
        seeds.seed_script(RankContext(rank, 2, attempt, RankSettings(**settings)), [str(tmp_path / "train.py")])
        exec(source, {})
        return draw()

    return run


def test_unseeded_ranks_and_jobs_differ_and_attempts_agree(draws):
    assert len({*draws(), *draws(rank=1), *draws(job="b")}) == 9
    assert draws() == draws(attempt=2)


DYNAMIC = "__import__('zrun.worker').worker.Loader"


@pytest.mark.parametrize(
    "options", [{"seed_explicit": True}, {"source": "def f():\n from zrun.worker import Session"}, {"source": DYNAMIC}]
)
def test_a_seed_or_the_api_gives_the_numbers_of_that_seed(draws, options):
    seed_step(0, 1, -1)
    torch.manual_seed(0)
    expected = draw()
    assert expected[2] == pytest.approx(0.4963, abs=1e-4)
    assert draws(rank=1, **options) == expected


@pytest.mark.parametrize("source", ["from zrun.worker import Session", DYNAMIC])
def test_a_shell_line_that_imports_zrun_is_seeded_like_an_unedited_script(draws, source):
    first = draws(source, is_shell_line=True)
    assert first == draws(source, is_shell_line=True, attempt=2)
    assert set(first).isdisjoint(draws(source, job="b", is_shell_line=True))
    assert draws(source, is_shell_line=True, seed_explicit=True) == draws(source)
    assert first == draws()


@pytest.mark.parametrize("source", ["from zrun.worker import Session", DYNAMIC])
def test_new_runs_that_use_the_api_differ_and_their_ranks_build_the_same_model(draws, source):
    first = draws(source, has_own_seed=True)
    assert set(first).isdisjoint(draws(source, job="b", has_own_seed=True))
    assert first == draws(source, attempt=2, has_own_seed=True)
    second = draws(source, rank=1, has_own_seed=True)
    assert [one == other for one, other in zip(first, second, strict=True)] == [False, False, True]


def test_the_ranks_of_a_shell_line_that_imports_zrun_build_the_same_model(draws):
    first, second = (draws("from zrun.worker import Session", rank=rank, is_shell_line=True) for rank in (0, 1))
    assert [one == other for one, other in zip(first, second, strict=True)] == [False, False, True]


def test_the_scripts_own_seed_wins_over_a_late_import(draws):
    own = "import random, numpy, torch; random.seed(5); numpy.random.seed(5); torch.manual_seed(5)\n"
    assert draws(own + DYNAMIC) == draws(own, job="b")


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import os, zrun.worker as w", True),
        ("from pack import (\n    other,  # comment\n    loop,\n)", True),
        ("from pack.entry import *", True),
        ("lazy import zrun.worker", True),
        ("import os; lazy from pack import entry", True),
        ("import pack.other, train, zrunner\n# import zrun", False),
    ],
)
def test_imports_are_followed_through_local_modules(tmp_path, source, expected):
    (tmp_path / "pack").mkdir()
    (tmp_path / "pack/entry.py").write_text("from . import loop")
    (tmp_path / "pack/loop.py").write_text("from zrun.worker import Session")
    (tmp_path / "train.py").write_text(source)
    assert imports_zrun([str(tmp_path / "train.py")], [str(tmp_path)]) is expected
    assert imports_zrun(["-m", "train"], [str(tmp_path)]) is expected


def test_a_torch_on_pythonpath_is_not_searched(tmp_path):
    (tmp_path / "torch.py").write_text("import zrun")
    (tmp_path / "train.py").write_text("import torch")
    assert not imports_zrun([str(tmp_path / "train.py")], [str(tmp_path)])


@pytest.mark.long
def test_file_hooks_work_inside_a_compiled_function(stage):
    stage.script(
        """
        import torch

        @torch.compile(backend="eager")
        def step(x):
            with open("log", "a") as log:
                log.write("x")
            torch.save({"x": x * 2}, "last.pt")
            return x + 1

        assert step(step(torch.ones(1))) == 3
        """
    )
    assert stage.run("train.py") == 0, stage.story()
    assert (stage.folder / "log").read_text() == "xx"
    assert (stage.notes("warning"), stage.err()) == ([], "")
