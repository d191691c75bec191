"""The coordinator's own log, which a background thread writes as JSON lines."""

import logging
import sys

import structlog
from structlog.typing import FilteringBoundLogger, Processor

from zrun.formats.logs.process_log import BackgroundLogger, Renderer


def create_logger() -> FilteringBoundLogger:
    """Create the JSON-lines logger on stderr (see `formats.logs.process_log`) and route library errors to it."""
    log = wrap_logger(BackgroundLogger(sys.stderr))
    logging.basicConfig(handlers=[_LibraryLogHandler(log)])
    return log


def wrap_logger(output: BackgroundLogger) -> FilteringBoundLogger:
    processors: list[Processor] = [structlog.processors.format_exc_info, Renderer("coordinator")]
    log: FilteringBoundLogger = structlog.wrap_logger(output, processors=processors)
    return log


class _LibraryLogHandler(logging.Handler):
    """Forwards library errors only. uvicorn warns on every malformed request, which would let anyone flood the log."""

    def __init__(self, log: FilteringBoundLogger) -> None:
        super().__init__(logging.ERROR)
        self._log = log

    def emit(self, record: logging.LogRecord) -> None:
        self._log.error("library error", why=record.getMessage(), library=record.name, exc_info=record.exc_info)
