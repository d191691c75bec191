"""The run registry and the fake coordinator of the commands' tests."""

from tests.cli.conftest import coordinator, make_run, write_log

__all__ = ["coordinator", "make_run", "write_log"]
