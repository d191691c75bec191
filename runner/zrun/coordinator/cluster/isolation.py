"""Isolates errors per job, so that one failing job does not keep the others from being processed."""

import contextlib
from collections.abc import Iterator

from structlog.typing import FilteringBoundLogger


class JobErrorGuard:
    """Suppresses a job's exceptions. Logs the first as `what`, and no other until that job has succeeded again."""

    def __init__(self, log: FilteringBoundLogger, what: str) -> None:
        self._log = log
        self._what = what
        self._failing: set[str] = set()

    @contextlib.contextmanager
    def job(self, name: str) -> Iterator[None]:
        """Suppress exceptions raised while processing a job; its agents may report invalid data."""
        try:
            yield
        except Exception as error:  # logged once, not on every sweep
            if name not in self._failing:
                self._failing.add(name)
                self._log.exception(self._what, job=name, why=f"{type(error).__name__}: {error}")
        else:
            self._failing.discard(name)
