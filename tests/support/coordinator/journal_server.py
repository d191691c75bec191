"""The database server of the journal's tests."""

from collections.abc import Iterator

import pytest
from tests.support.postgres_server import Postgres


@pytest.fixture(scope="module")
def server() -> Iterator[Postgres]:
    made = Postgres()
    yield made
    made.close()
