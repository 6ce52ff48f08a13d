"""Names of users and groups, from the system's directory service (nsswitch.conf(5)).

That service may be slow, hang, or have a million entries. So a thread looks names up one by one, and callers wait only briefly.
"""

from __future__ import annotations

import contextlib
import grp
import pwd
import threading
import time
from typing import Final, Literal

from keelfs.base.bounded import BoundedMap
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.printable import plain

#: The total time that callers may wait per period. Once it is used up, uncached IDs are shown as numbers.
_WAIT_S: Final = 2.0
_PERIOD_S: Final = 60.0
_CACHED_S: Final = 600.0
_CACHED_MAX: Final = 10_000
_ID_MAX: Final = 2**32 - 2


class OwnerNames:
    """Translates between the IDs and names of users, or of groups. Thread-safe."""

    def __init__(self, kind: Literal["user", "group"], wait_s: float = _WAIT_S) -> None:
        self._kind, self._wait_s = kind, wait_s
        self._cached: BoundedMap[int, tuple[str, float]] = BoundedMap(_CACHED_MAX)  # name, and when it expires
        self._lock = threading.Lock()
        self._lookup = threading.Thread()
        self._wait_budget_s = self._period_ends_s = 0.0

    def name(self, number: int) -> str:
        """Return the printable name of an ID, or the ID as text if it has no name or the lookup is too slow."""
        with self._lock:
            now_s, unknown = time.monotonic(), (str(number), 0.0)
            if now_s >= self._period_ends_s:
                self._wait_budget_s, self._period_ends_s = self._wait_s, now_s + _PERIOD_S
            if now_s >= self._cached.get(number, unknown)[1] and self._wait_budget_s > 0 and not self._lookup.is_alive():
                self._lookup = threading.Thread(target=self._look_up, args=(number,), name="owner-names", daemon=True)
                self._lookup.start()
                self._lookup.join(self._wait_budget_s)
                self._wait_budget_s -= time.monotonic() - now_s
            return self._cached.get(number, unknown)[0]

    def number(self, text: str) -> int:
        """Parse a numeric ID, or look up a name without a timeout. Raises ClientError."""
        if text.isascii() and text.isdigit() and len(text) <= 10 and int(text) <= _ID_MAX:
            return int(text)
        try:
            return pwd.getpwnam(text).pw_uid if self._kind == "user" else grp.getgrnam(text).gr_gid
        except KeyError:
            message = f"there is no {self._kind} {text!r} on this machine; give its number"
            raise ClientError(message, exit_code=ExitCode.USAGE) from None

    def _look_up(self, number: int) -> None:
        name = str(number)
        with contextlib.suppress(KeyError):
            name = plain(pwd.getpwuid(number).pw_name if self._kind == "user" else grp.getgrgid(number).gr_name)
        self._cached.put(number, (name, time.monotonic() + _CACHED_S))


USERS: Final = OwnerNames("user")
GROUPS: Final = OwnerNames("group")
