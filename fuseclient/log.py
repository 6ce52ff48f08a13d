"""The client's loggers. They write through structlog, which prints to stdout unless a program has configured it.

A library must not print. So inside a program that uses the Python API and has not configured structlog, records go to the
standard library's logger `keelfs`, which is silent until the program configures logging.

structlog is imported on first use: that takes a tenth of a short command's time, and most commands log nothing.
"""

from __future__ import annotations

import logging
from typing import Any

_library_logger: Any = None


class _Logger:
    def __init__(self, name: str) -> None:
        self._name = name
        self._logger: Any = None

    def __getattr__(self, method: str) -> Any:
        import structlog

        self._logger = structlog.get_logger(self._name) if self._logger is None else self._logger
        return getattr(self._logger if _library_logger is None or structlog.is_configured() else _library_logger, method)


def get_logger(name: str) -> Any:
    """Like structlog.get_logger."""
    return _Logger(name)


def log_as_library() -> None:
    """See the module docstring."""
    import structlog

    global _library_logger
    if _library_logger is None:
        standard = logging.getLogger("keelfs")
        standard.addHandler(logging.NullHandler())
        text = structlog.processors.KeyValueRenderer(key_order=["event"])
        _library_logger = structlog.wrap_logger(standard, [structlog.processors.format_exc_info, text])
