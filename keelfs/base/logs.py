"""Logging of long-running processes: text or JSON lines, on stderr or in a file."""

from __future__ import annotations

import contextlib
import logging
import sys
from pathlib import Path
from typing import Any, TextIO, cast

import structlog
from structlog.typing import EventDict, Processor

from keelfs.base.console import plain
from keelfs.base.errors import ClientError

LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}


def configure_logs(level: str, form: str, path: Path | None) -> None:
    """Set up structlog for the process. `form` is 'console' or 'json'."""
    if level not in LEVELS or form not in ("console", "json"):
        raise ClientError(
            f"log level {level!r} or format {form!r} is unknown; use {'|'.join(LEVELS)} and console|json", exit_code=2
        )
    stream: Any = sys.stderr
    if path is not None:
        try:
            stream = path.open("a", buffering=1)
        except OSError as error:
            raise ClientError(f"cannot write the log file {path}: {error.strerror}") from error
    people = structlog.dev.ConsoleRenderer(
        colors=stream.isatty(), pad_event_to=30, exception_formatter=structlog.dev.plain_traceback
    )
    shared: list[Processor] = [structlog.processors.add_log_level, structlog.processors.TimeStamper(fmt="iso", utc=True)]
    last = [structlog.processors.JSONRenderer()] if form == "json" else [_printable, people]
    structlog.configure(
        processors=[*shared, structlog.processors.format_exc_info, *last],
        wrapper_class=structlog.make_filtering_bound_logger(LEVELS[level]),
        logger_factory=structlog.WriteLoggerFactory(file=cast("TextIO", _Lossy(stream))),
        cache_logger_on_first_use=True,
    )
    logging.basicConfig(level=logging.WARNING, handlers=[_Forward()], force=True)  # others' libraries are chatty
    logging.getLogger("raft").setLevel(LEVELS[level])


class _Lossy:
    """A stream whose writes never fail: a full disk or a closed pipe loses log lines but does not stop the process. With
    `keelfs server -d` the log is on the same disk as the data."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> None:
        with contextlib.suppress(OSError):
            self._stream.write(text)

    def flush(self) -> None:
        with contextlib.suppress(OSError):
            self._stream.flush()


def _printable(logger: object, method: str, event: EventDict) -> EventDict:
    """Names and errors from other machines, as a terminal may show them; a traceback keeps its lines."""
    return {
        key: plain(value, keep="\n" if key == "exception" else "") if isinstance(value, str) else value
        for key, value in event.items()
    }


class _Forward(logging.Handler):
    """What `raft` and libraries say through the standard library's logging looks like the rest."""

    def emit(self, record: logging.LogRecord) -> None:
        try:
            logger = structlog.get_logger(record.name)
            logger.log(record.levelno, record.getMessage(), exc_info=record.exc_info or None)
        except Exception:
            self.handleError(record)
