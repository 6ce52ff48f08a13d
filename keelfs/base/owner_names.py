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

#: In each period, callers wait this long in all. After that, they get numbers in place of the names that are not cached.
_WAIT_S: Final = 2.0
_PERIOD_S: Final = 60.0
_CACHED_S: Final = 600.0
_CACHED_MAX: Final = 10_000
_ID_MAX: Final = 2**32 - 2


class OwnerNames:
    """Translates the IDs of users, or those of groups. Thread-safe."""

    def __init__(self, kind: Literal["user", "group"], wait_s: float = _WAIT_S) -> None:
        self._kind, self._wait_s = kind, wait_s
        self._cached: BoundedMap[int, tuple[str, float]] = BoundedMap(_CACHED_MAX)  # name, and when it expires
        self._lock = threading.Lock()
        self._lookup = threading.Thread()
        self._left_s = self._period_ends_s = 0.0

    def name(self, number: int) -> str:
        """The printable name of an ID; the ID itself if it has none, or if the service is too slow."""
        with self._lock:
            now_s, unknown = time.monotonic(), (str(number), 0.0)
            if now_s >= self._period_ends_s:
                self._left_s, self._period_ends_s = self._wait_s, now_s + _PERIOD_S
            if now_s >= self._cached.get(number, unknown)[1] and self._left_s > 0 and not self._lookup.is_alive():
                self._lookup = threading.Thread(target=self._look_up, args=(number,), name="owner-names", daemon=True)
                self._lookup.start()
                self._lookup.join(self._left_s)
                self._left_s -= time.monotonic() - now_s
            return self._cached.get(number, unknown)[0]

    def number(self, text: str) -> int:
        """Parse an ID or a name. Only a name needs the service, and waits for it. Raises ClientError."""
        if text.isascii() and text.isdigit() and len(text) <= 10 and int(text) <= _ID_MAX:
            return int(text)
        try:
            return pwd.getpwnam(text).pw_uid if self._kind == "user" else grp.getgrnam(text).gr_gid
        except KeyError:
            why = f"there is no {self._kind} {text!r} on this machine; give its number"
            raise ClientError(why, exit_code=ExitCode.USAGE) from None

    def _look_up(self, number: int) -> None:
        name = str(number)
        with contextlib.suppress(KeyError):
            name = plain(pwd.getpwuid(number).pw_name if self._kind == "user" else grp.getgrgid(number).gr_name)
        self._cached.put(number, (name, time.monotonic() + _CACHED_S))


USERS: Final = OwnerNames("user")
GROUPS: Final = OwnerNames("group")
