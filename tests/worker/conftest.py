"""Fixtures that give each test the directories and heartbeats that an agent would create."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.worker.stage import Stage


@pytest.fixture
def make_stage(tmp_path: Path) -> Iterator[Callable[..., Stage]]:
    made: list[Stage] = []

    def make(ranks: int = 1, **options: Any) -> Stage:
        made.append(Stage(tmp_path, ranks, **options))
        return made[-1]

    yield make
    for stage in made:
        stage.end()


@pytest.fixture
def stage(make_stage: Callable[..., Stage]) -> Stage:
    return make_stage()


@pytest.fixture
def bare(make_stage: Callable[..., Stage]) -> Stage:
    """For what has nothing to do with torch."""
    return make_stage(torch=False)


@pytest.fixture(scope="session")
def cache(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A cache directory with the native library."""
    folder = tmp_path_factory.mktemp("cache")
    command = [sys.executable, "-m", "zrun.watch.native.extension"]
    subprocess.run(command, env=os.environ | {"XDG_CACHE_HOME": str(folder)}, check=True)
    return folder
