"""Makes each action happen once, however often a browser sends its form.

A confirmation posts to a URL with a random *ticket*, and that URL then shows the outcome. A ticket whose action has failed may
be used again, but only by the form that was shown with the failure, which has the next number.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Final

from keelfs.base.bounded import BoundedMap
from keelfs.base.errors import ClientError
from keelfs.dashboard.visit import FormFields

_AT_ONCE: Final = 4
_KEPT_MAX: Final = 100  # for each visitor


@dataclass(frozen=True, slots=True)
class Attempt:
    """One try of an action. `outcome` will hold a sentence about what was done, or the reason for the failure."""

    number: int
    typed: FormFields
    outcome: asyncio.Future[str | ClientError]

    @property
    def has_failed(self) -> bool:
        return self.outcome.done() and isinstance(self.outcome.result(), ClientError)


class Attempts:
    """The recent attempts of all visitors, on one event loop. `on_end` is called when an action has ended."""

    def __init__(self, on_end: Callable[[], None]) -> None:
        self._on_end = on_end
        self._by_visitor: dict[str, BoundedMap[bytes, Attempt]] = {}
        self._running: dict[str, asyncio.Task[str | ClientError]] = {}  # by visitor
        self._threads = ThreadPoolExecutor(_AT_ONCE, "act")

    def find(self, visitor: str, url: str) -> Attempt | None:
        """Return the last attempt for a URL, which names the action, its object and the ticket."""
        return self._by_visitor[visitor].get(_digest(url)) if visitor in self._by_visitor else None

    def submit(self, visitor: str, url: str, form: FormFields, action: Callable[[], str]) -> Attempt:
        """Start `action` in a thread, unless this form was sent before. Return the attempt that answers the form."""
        last, number = self.find(visitor, url), form.number("attempt")
        if last is not None and not (last.has_failed and number > last.number):
            return last
        outcome: asyncio.Future[str | ClientError]
        if visitor in self._running:
            outcome = asyncio.get_running_loop().create_future()
            outcome.set_result(ClientError("your last action is still running; try again when it has finished"))
        else:
            # A task of its own, because a browser drops its request at a second click.
            outcome = self._running[visitor] = asyncio.create_task(self._run(visitor, action))
        attempt = Attempt(number, form, outcome)
        self._by_visitor.setdefault(visitor, BoundedMap(_KEPT_MAX)).put(_digest(url), attempt)
        return attempt

    async def _run(self, visitor: str, action: Callable[[], str]) -> str | ClientError:
        try:
            return await asyncio.get_running_loop().run_in_executor(self._threads, action)
        except ClientError as error:
            return error
        finally:
            del self._running[visitor]
            self._on_end()  # even a failed action may have had a partial effect


def _digest(url: str) -> bytes:
    return hashlib.sha256(url.encode()).digest()
