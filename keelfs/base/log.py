"""The client's loggers. They write through structlog, which prints to stdout unless a program has configured it.

A library must not print. So inside a program that uses the Python API and has not configured structlog, records go to the
standard library's logger `keelfs`, which is silent until the program configures logging.

structlog is imported on first use: that takes a tenth of a short command's time, and most commands log nothing.
"""

from __future__ import annotations

import logging
import sys
from functools import partial
from typing import Any

_library: logging.Logger | None = None


class _Logger:
    def __init__(self, name: str) -> None:
        self._name = name
        self._structured: Any = None

    def __getattr__(self, method: str) -> Any:
        if _library is not None and not ("structlog" in sys.modules and sys.modules["structlog"].is_configured()):
            return partial(_write, getattr(_library, method))
        if self._structured is None:
            import structlog

            self._structured = structlog.get_logger(self._name)
        return getattr(self._structured, method)


def _write(method: Any, event: str, exc_info: object = None, **fields: object) -> None:
    text = " ".join([event, *(f"{name}={value!r}" for name, value in fields.items())])
    method(text, **({} if exc_info is None else {"exc_info": exc_info}))


def get_logger(name: str) -> Any:
    """Like structlog.get_logger."""
    return _Logger(name)


def log_as_library() -> None:
    """See the module docstring."""
    global _library
    if _library is None:
        _library = logging.getLogger("keelfs")
        _library.addHandler(logging.NullHandler())
