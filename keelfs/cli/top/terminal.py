"""The live view. A thread polls the cluster, so that keys and resizing still work while a node does not answer."""

from __future__ import annotations

import contextlib
import os
import queue
import select
import signal
import sys
import termios
import threading
import tty
from collections.abc import Iterator
from typing import Final

from rich.console import Group
from rich.control import Control

from keelfs.admin.node.processes import interrupt
from keelfs.base.terminal import out
from keelfs.cli.top.readings import ClusterPoller, Reading
from keelfs.cli.top.screen import SORT_KEYS, lines_of

_KEY_POLL_S: Final = 0.1
_CONTROL_CHARACTERS: Final = 6  # their index in the result of tcgetattr


@contextlib.contextmanager
def _cbreak_mode(fd: int) -> Iterator[None]:
    """Deliver keys at once and without echo. Ctrl-Z is disabled, because it would leave the shell on the alternate screen."""
    original = termios.tcgetattr(fd)
    try:
        tty.setcbreak(fd)
        attributes = termios.tcgetattr(fd)
        attributes[_CONTROL_CHARACTERS][termios.VSUSP] = b"\0"
        termios.tcsetattr(fd, termios.TCSANOW, attributes)
        yield
    finally:
        with contextlib.suppress(termios.error):  # the terminal is gone
            termios.tcsetattr(fd, termios.TCSAFLUSH, original)


class LiveView:
    """The interactive screen. Standard input and output must be a terminal."""

    def __init__(self, reader: ClusterPoller, volume: str, sort: str, interval_s: float) -> None:
        self._reader = reader
        self._volume = volume
        self._sort = sort
        self._interval_s = interval_s
        self._poll_now = threading.Event()
        self._has_ended = False
        self._readings: queue.SimpleQueue[tuple[Reading, str] | Exception] = queue.SimpleQueue()

    def run(self, first: Reading) -> None:
        """Show readings until the user presses `q`. Raises KeyboardInterrupt for Ctrl-C, SIGTERM and SIGQUIT."""
        for number in (signal.SIGTERM, signal.SIGQUIT):
            signal.signal(number, interrupt)
        self._readings.put((first, self._sort))
        threading.Thread(target=self._keep_reading, name="readings", daemon=True).start()
        try:
            with _cbreak_mode(sys.stdin.fileno()), out.screen() as screen:
                last_drawn = None
                while self._handle_keys():
                    while not self._readings.empty():
                        newest = self._readings.get()
                        if isinstance(newest, Exception):
                            raise newest
                        reading, sort = newest
                    size = out.size
                    if last_drawn != (reading.time_s, size):
                        last_drawn = (reading.time_s, size)
                        out.control(Control.home())
                        screen.update(Group(*lines_of(reading, self._volume, sort, *size)))
        finally:
            self._has_ended = True

    def _handle_keys(self) -> bool:
        """Wait briefly for key presses, and handle them. Return False if the view should quit."""
        if not select.select([sys.stdin], [], [], _KEY_POLL_S)[0]:
            return True
        keys = os.read(sys.stdin.fileno(), 64).decode("ascii", "replace")
        for key in keys:
            if key in SORT_KEYS:
                self._sort = SORT_KEYS[key]
                self._poll_now.set()
        return bool(keys) and "q" not in keys

    def _keep_reading(self) -> None:
        try:
            while True:
                self._poll_now.wait(self._interval_s)
                self._poll_now.clear()
                if self._has_ended:
                    return
                sort = self._sort
                self._readings.put((self._reader.read(sort, out.height), sort))
        except Exception as error:  # a bug: the main thread restores the terminal and reports it
            self._readings.put(error)
