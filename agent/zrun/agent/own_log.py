"""The agent's own log: JSON lines without the jobs' secrets. The ranks' output is handled in logs/."""

import logging
import sys
from collections.abc import Iterable, MutableMapping
from typing import Any

import structlog
from structlog.typing import FilteringBoundLogger

from zrun.core.strings.redact import Redactor
from zrun.formats.logs.process_log import BackgroundLogger, Renderer


class LogRedactor:
    """A structlog processor that redacts the secrets of every job this agent has run."""

    def __init__(self) -> None:
        self._redactor = Redactor()

    def hide(self, values: Iterable[str]) -> None:
        self._redactor = self._redactor.with_secrets(values)

    def __call__(self, _log: Any, _method: str, fields: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
        clean: MutableMapping[str, Any] = self._redactor.value({name: _plain(value) for name, value in fields.items()})
        return clean


def _plain(value: Any) -> Any:
    return value if isinstance(value, str | int | float | list | tuple | dict | None) else str(value)


def create_logger(log_redactor: LogRedactor, output: BackgroundLogger | None = None) -> FilteringBoundLogger:
    """Create a logger that writes redacted JSON lines, by default to stderr."""
    log: FilteringBoundLogger = structlog.wrap_logger(
        output or BackgroundLogger(sys.stderr),
        processors=[
            structlog.processors.format_exc_info,
            log_redactor,
            Renderer("agent"),
        ],
        wrapper_class=structlog.make_filtering_bound_logger(logging.INFO),
    )
    return log
