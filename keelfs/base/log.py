"""Logging. Every module gets its logger from `get_logger`, and a command calls `configure_logs` once.

Records go through structlog once it is configured, by `configure_logs` or by a program that uses the Python API. Until then
they go to the standard library's loggers below `keelfs`, because an unconfigured structlog prints to stdout.

Only `configure_logs` imports structlog: the import takes a tenth of a short command's time, and most commands log nothing.
"""

from __future__ import annotations

import contextlib
import logging
import sys
from functools import partialmethod
from typing import TYPE_CHECKING, Any, Final, TextIO, cast

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.printable import plain

if TYPE_CHECKING:
    from collections.abc import Iterator

    from structlog.typing import EventDict, Processor

LEVELS: Final = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}

_METHODS: Final = {level: name for name, level in LEVELS.items()}
_DISCARD: Final = logging.NullHandler()


class Logger:
    """A logger. Each method takes a message, values for its `%` placeholders, `exc_info`, and fields as keywords."""

    def __init__(self, name: str) -> None:
        self._name = name

    def log(self, level: int, event: str, /, *args: object, **fields: Any) -> None:
        # A thread may still be importing structlog, so the module may lack its functions.
        if getattr(sys.modules.get("structlog"), "is_configured", bool)():
            # A program may have chosen structlog's generic wrapper, which has no `log` and takes no `args`.
            write = getattr(sys.modules["structlog"].get_logger(self._name), _METHODS[level])
            write(event % args if args else event, **fields)
        elif (standard := logging.getLogger(self._name)).isEnabledFor(level):
            exc_info = fields.pop("exc_info", None)
            words = [event % args if args else event, *(f"{name}={value!r}" for name, value in fields.items())]
            standard.log(level, " ".join(words), exc_info=exc_info)

    debug = partialmethod(log, logging.DEBUG)
    info = partialmethod(log, logging.INFO)
    warning = partialmethod(log, logging.WARNING)
    error = partialmethod(log, logging.ERROR)
    exception = partialmethod(log, logging.ERROR, exc_info=True)


def get_logger(name: str) -> Logger:
    """The logger of the module `name`."""
    return Logger(name)


def log_as_library() -> None:
    """Install a null handler. Otherwise, warnings would go to stderr in a program that has not configured logging."""
    logging.getLogger("keelfs").addHandler(_DISCARD)


def quiet_library(name: str, *, keep_errors: bool = False) -> None:
    """Drop a third-party library's log records below CRITICAL or, with `keep_errors`, below ERROR."""
    logging.getLogger(name).setLevel(logging.ERROR if keep_errors else logging.CRITICAL)


def configure_logs(level: str, form: str, **fields: object) -> None:
    """Send logs to stderr, adding `fields` to every record.

    `form` is 'console' or 'json'. Raises ClientError for an unknown level or format.
    """
    # Structlog would import rich for tracebacks that we do not use, which costs a tenth of a mount's startup time.
    with _hidden("rich"):
        import structlog

    if level not in LEVELS or form not in ("console", "json"):
        raise ClientError(
            f"log level {level!r} or format {form!r} is unknown; use {'|'.join(LEVELS)} and console|json",
            exit_code=ExitCode.USAGE,
        )
    console_renderer = structlog.dev.ConsoleRenderer(
        colors=sys.stderr.isatty(), pad_event_to=30, exception_formatter=structlog.dev.plain_traceback
    )
    shared: list[Processor] = [structlog.processors.add_log_level, structlog.processors.TimeStamper(fmt="iso", utc=True)]
    if fields:
        shared.append(lambda logger, method, event: {**fields, **event})
    renderers = [structlog.processors.JSONRenderer()] if form == "json" else [_printable, console_renderer]
    structlog.configure(
        processors=[*shared, structlog.processors.format_exc_info, *renderers],
        wrapper_class=structlog.make_filtering_bound_logger(LEVELS[level]),
        logger_factory=structlog.WriteLoggerFactory(file=cast("TextIO", _Lossy(sys.stderr))),
    )
    logging.basicConfig(level=logging.WARNING, handlers=[_Forward()], force=True)  # third-party libraries are verbose


@contextlib.contextmanager
def _hidden(module: str) -> Iterator[None]:
    """Make importing `module` fail during the block, unless it is already imported."""
    modules: dict[str, Any] = sys.modules
    modules.setdefault(module, None)
    try:
        yield
    finally:
        if modules[module] is None:
            del modules[module]


class _Lossy:
    """A stream that ignores write errors, so that a full disk or a closed pipe only loses log lines.

    This matters for `keelfs server -d`, whose log file is on the same disk as the data.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> None:
        with contextlib.suppress(OSError):
            self._stream.write(text)

    def flush(self) -> None:
        with contextlib.suppress(OSError):
            self._stream.flush()


def _printable(logger: object, method: str, event: EventDict) -> EventDict:
    """Make names and errors from other machines safe for a terminal. A traceback keeps its lines."""
    return {
        key: plain(value, keep="\n" if key == "exception" else "") if isinstance(value, str) else value
        for key, value in event.items()
    }


class _Forward(logging.Handler):
    """Makes the records of third-party libraries look like ours."""

    def emit(self, record: logging.LogRecord) -> None:
        import structlog

        try:
            logger = structlog.get_logger(record.name)
            logger.log(record.levelno, record.getMessage(), exc_info=record.exc_info or None)
        except Exception:
            self.handleError(record)
