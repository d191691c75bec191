"""Finds a marked line in a test's script."""

from tests.e2e.conftest import SCRIPTS


def line_of(script: str, marker: str) -> str:
    lines = (SCRIPTS / script).read_text().splitlines()
    return f"{script}:{next(number for number, line in enumerate(lines, 1) if line.endswith(f'# {marker}'))}"
