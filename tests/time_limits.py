"""A pytest plugin that enforces the time limit of tests with real mounts where pytest-timeout cannot.

- pytest-timeout sends a signal, and no handler runs while its thread waits for a mount. This plugin aborts the test's mounts.
- It sends that signal once, and a `finally` block may hang too. This plugin repeats it.
- It cancels the limit when a test fails, before the fixtures end. This plugin sets a new one.
"""

from __future__ import annotations

import ctypes
import os
import signal
import threading
from pathlib import Path
from typing import Final

import pytest
from pytest_timeout import Settings

from keelfs.base.mount_table import mounts
from tests import groups, selection

#: The time that a test gets to clean up after each signal, unless its limit is shorter.
_GRACE_S: Final = 90.0
_MNT_FORCE: Final = 1
_LIBC: Final = ctypes.CDLL(None)


class Enforcer(threading.Thread):
    """Interrupts a test that has exceeded its limit, until `ended` is set."""

    def __init__(self, item: pytest.Function, settings: Settings) -> None:
        super().__init__(name="time limit", daemon=True)
        self.settings = settings
        self.ended = threading.Event()
        self._item = item

    def run(self) -> None:
        self.ended.wait(self.settings.timeout)
        while not self.ended.wait(min(_GRACE_S, self.settings.timeout)):
            os.kill(os.getpid(), signal.SIGALRM)
            self._abort_mounts()

    def _abort_mounts(self) -> None:
        fixtures = self._item.funcargs or {}
        folders = [fixtures[name] for name in ("scratch", "tmp_path") if name in fixtures]
        for mount in mounts(type_prefix="fuse"):
            if any(map(Path(mount.path).is_relative_to, folders)):
                # Call umount2 directly. A child process for umount(8) would close our open files, and so block on the mount
                # too.
                _LIBC.umount2(os.fsencode(mount.path), _MNT_FORCE)


_ENFORCER: Final = pytest.StashKey[Enforcer]()


def pytest_timeout_set_timer(item: pytest.Function, settings: Settings) -> None:
    may_mount = selection.path_of(item).startswith(groups.REAL) or item.get_closest_marker("needs")
    if may_mount and settings.method == "signal" and not item.config.getoption("usepdb"):
        item.stash[_ENFORCER] = Enforcer(item, settings)
        item.stash[_ENFORCER].start()


def pytest_timeout_cancel_timer(item: pytest.Item) -> None:
    if enforcer := item.stash.get(_ENFORCER, None):
        enforcer.ended.set()
        enforcer.join()  # before pytest-timeout removes its handler


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> None:
    """Stop the signals while pytest reports a timeout, because a signal at that point would abort the whole run."""
    if call.excinfo is not None and call.excinfo.type is pytest.fail.Exception:
        pytest_timeout_cancel_timer(item)


@pytest.hookimpl(trylast=True)
def pytest_exception_interact(node: pytest.Item | pytest.Collector) -> None:
    if enforcer := node.stash.get(_ENFORCER, None):
        node.config.hook.pytest_timeout_set_timer(item=node, settings=enforcer.settings)
