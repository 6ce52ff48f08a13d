"""Extended attributes: set, read, and change only if there is one or none.

Attributes with values are kept by no client and no kernel: every read asks a server. They are linearizable across all mounts,
also through proxies.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from jepsen.checkers import linearizable
from jepsen.checkers.models import Register
from jepsen.checkers.verdict import Violation
from jepsen.history import Operation
from jepsen.workloads.workload import Hands

FILES: Final = 4
ATTRIBUTES: Final = 2
#: A client remembers of an inode that it has no attributes at all; this one keeps it from that.
_ALWAYS: Final = "user.always"
_OPS: Final = ("get", "get", "get", "set", "set", "create", "replace", "remove")


class RegisterWorkload:
    name = "register"
    promise = "Extended attributes are linearizable across mounts, also those changes that compare first."

    def prepare(self, root: Path) -> None:
        for number in range(FILES):
            (root / f"f{number}").touch()
            os.setxattr(root / f"f{number}", _ALWAYS, b"1")

    def program(self, root: Path, hands: Hands) -> Callable[[], None]:
        rng = hands.rng
        # A leader of the past holds every writer up, and only who never writes can be told what is old.
        reader = hands.process == 0

        def step() -> None:
            file, name = f"f{rng.randrange(FILES)}", f"user.a{rng.randrange(ATTRIBUTES)}"
            op = "get" if reader else rng.choice(_OPS)
            value = hands.name() if op in ("set", "create", "replace") else None
            call = CALLS[op]
            hands.ask(op, f"{file}/{name}", value, lambda: call(root / file, name, value), changes=op != "get", one_call=True)

        return step

    def finish(self, root: Path, hands: Hands) -> None:
        for number in range(FILES):
            for attribute in range(ATTRIBUTES):
                file, name = f"f{number}", f"user.a{attribute}"
                hands.ask("get", f"{file}/{name}", None, partial(_get, root / file, name, None), changes=False)

    def check(self, operations: Sequence[Operation]) -> list[Violation]:
        return linearizable.check(operations, Register())


def _get(path: Path, name: str, _: Any) -> str | None:
    try:
        return os.getxattr(path, name).decode()
    except OSError as error:
        if error.errno == errno.ENODATA:
            return None
        raise


def _set(path: Path, name: str, value: Any) -> None:
    os.setxattr(path, name, value.encode())


def _create(path: Path, name: str, value: Any) -> bool:
    return _unless(errno.EEXIST, lambda: os.setxattr(path, name, value.encode(), os.XATTR_CREATE))


def _replace(path: Path, name: str, value: Any) -> bool:
    return _unless(errno.ENODATA, lambda: os.setxattr(path, name, value.encode(), os.XATTR_REPLACE))


def _remove(path: Path, name: str, _: Any) -> bool:
    return _unless(errno.ENODATA, lambda: os.removexattr(path, name))


def _unless(refusal: int, call: Callable[[], None]) -> bool:
    """Whether it was done; the refusal says something about the state, and is an answer."""
    try:
        call()
    except OSError as error:
        if error.errno == refusal:
            return False
        raise
    return True


CALLS: Final[dict[str, Callable[[Path, str, Any], Any]]] = {
    "get": _get,
    "set": _set,
    "create": _create,
    "replace": _replace,
    "remove": _remove,
}
