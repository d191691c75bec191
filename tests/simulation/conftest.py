"""How many seeds a simulation plays."""

import pytest


@pytest.fixture
def sample(pytestconfig):
    """`sample(seeds)`: all of them, or the first fifth with `--few-seeds`."""
    return lambda seeds: seeds[: len(seeds) // 5] if pytestconfig.getoption("--few-seeds") else seeds
