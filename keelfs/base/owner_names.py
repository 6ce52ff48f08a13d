"""Names of users and groups, from the system's directory service (nsswitch.conf(5)).

That service may be slow, hang, or have a million entries. So a thread looks names up one by one, and callers wait only briefly.
"""

from __future__ import annotations

import contextlib
import grp
import pwd
import threading
import time
from collections.abc import Callable
from typing import Final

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
    """Translates the IDs of users, or those of groups. The two functions raise KeyError for an unknown one. Thread-safe."""

    def __init__(self, kind: str, name_of: Callable[[int], str], id_of: Callable[[str], int], wait_s: float = _WAIT_S) -> None:
        self._kind, self._name_of, self._id_of, self._wait_s = kind, name_of, id_of, wait_s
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
            return self._id_of(text)
        except KeyError:
            why = f"there is no {self._kind} {text!r} on this machine; give its number"
            raise ClientError(why, exit_code=ExitCode.USAGE) from None

    def _look_up(self, number: int) -> None:
        name = str(number)
        with contextlib.suppress(KeyError):
            name = plain(self._name_of(number))
        self._cached.put(number, (name, time.monotonic() + _CACHED_S))


USERS: Final = OwnerNames("user", lambda uid: pwd.getpwuid(uid).pw_name, lambda name: pwd.getpwnam(name).pw_uid)
GROUPS: Final = OwnerNames("group", lambda gid: grp.getgrgid(gid).gr_name, lambda name: grp.getgrnam(name).gr_gid)
