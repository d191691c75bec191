"""Fixtures that give each test the directories and heartbeats that an agent would create."""

import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.worker.stage import Stage

from zrun.core.host.private_files import make_folder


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
    """A cache directory with the native library, which is compiled once per machine."""
    command = [sys.executable, "-m", "zrun.watch.native.extension"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    folder = tmp_path_factory.mktemp("cache")
    place = folder / "zrun" / "recorder"
    make_folder(place)
    shutil.copy2(done.stdout.strip(), place)
    return folder
