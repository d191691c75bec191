"""The agent records what a real rank has begun with, and the job does not depend on that."""

import asyncio
import os
import sys

import pytest

from zrun.core.run_dir import RunFolder
from zrun.wire import versions
from zrun.wire.report import Doing

FAKE_GIT = """#!/bin/sh
case "$*" in
*rev-parse*) echo /code; echo 5a87beb4a5a87beb4a5a87beb4a5a87beb4a5a87;;
*status*) exec sleep 1000;;
esac
"""


@pytest.mark.long
@pytest.mark.e2e
@pytest.mark.timeout(180)
def test_the_ranks_own_packages_are_recorded_and_a_hung_git_holds_up_nothing(place, tmp_path, monkeypatch):
    (tmp_path / "site" / "toy-1.0.71.dist-info").mkdir(parents=True)
    (git := tmp_path / "site" / "git").write_text(FAKE_GIT)
    git.chmod(0o755)
    monkeypatch.setenv("PATH", f"{git.parent}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setattr("zrun.agent.host.git.TIMEOUT_S", 1000.0)

    async def story():
        config = place.config("", python=sys.executable, env={"PYTHONPATH": str(git.parent)})
        async with place.coordinator(config) as fake, place.agent(fake):
            await fake.run(1)
            await fake.until(lambda report: report.doing == Doing.FINISHED, 120.0)
            while not any(record.git for record in versions.read_changes(RunFolder(place.run_dir))):  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    asyncio.run(story())
    [record] = versions.read_changes(RunFolder(place.run_dir))
    assert (record.executable, record.packages["toy"]) == (sys.executable, "1.0.71")
    assert (record.git.root, record.git.modified) == ("/code", None)
