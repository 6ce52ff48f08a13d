"""A pytest plugin of `.ci/test`: on a signal, a worker writes its Python stacks to a file, even without the GIL."""

from __future__ import annotations

import faulthandler
import os
import signal
from collections.abc import Generator
from pathlib import Path

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop() -> Generator[None, object, object]:
    """Dump the stacks to a file on SIGPWR. The file exists only while the worker has tests to run."""
    path = Path(os.environ["KEELFS_TEST_DIR"], f"{os.getpid()}.stacks")
    with path.open("w") as file:
        faulthandler.register(signal.SIGPWR, file)
        try:
            return (yield)
        finally:
            path.unlink()
            faulthandler.unregister(signal.SIGPWR)
