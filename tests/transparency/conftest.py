"""The two sides of a comparison. Nothing may be left running on either."""

import pytest
from tests.e2e.conftest import Job, until
from tests.transparency.sides import Side


@pytest.fixture
def sides(tmp_path):
    """The bare side and zrun's. Their paths are equally long, so that output has the same layout."""
    made = [Side(tmp_path / "bare", has_zrun=False), Side(tmp_path / "zrun", has_zrun=True)]
    yield made
    everything = Job(tmp_path, {})
    try:
        until("all processes have ended", lambda: not everything.processes(), 10)
    finally:
        everything.end()
        for side in made:
            side.close_terminal()
            for process in filter(None, (side.process, *side.readers)):
                process.wait()
