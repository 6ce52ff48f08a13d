"""Three unprivileged users, and helpers that run a function in a forked process with a user's IDs and groups."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from typing import Any, NamedTuple

from tests.kit.forks import Fork
from tests.kit.needs import require


class User(NamedTuple):
    uid: int
    gid: int
    groups: tuple[int, ...] = ()


ALICE = User(4101, 4201)
BOB = User(4102, 4205, (4202,))
CAROL = User(4103, 4203, (4202, 4204))
USERS = (ALICE, BOB, CAROL)


def become(user: User) -> None:
    """Permanently switch this process to the user's IDs and groups."""
    os.setgroups(user.groups)
    os.setresgid(user.gid, user.gid, user.gid)
    os.setresuid(user.uid, user.uid, user.uid)


def outcome(act: Callable[[], Any]) -> Any:
    """Return the result of `act` or, if it raises OSError, the name of the errno."""
    try:
        return act()
    except OSError as error:
        return errno.errorcode[error.errno or errno.EIO]


def as_user(user: User, act: Callable[[], Any]) -> Any:
    """Run `act` as `user` in a forked process, and return its `outcome`, which must be JSON serializable."""
    require("other-users")
    return Fork(lambda: become(user) or outcome(act)).result()


def refusal_to(user: User, act: Callable[[], object]) -> int:
    """Run `act` as `user`, and return the errno with which it fails, or 0."""

    def discard_result() -> None:
        act()

    answer = as_user(user, discard_result)
    return 0 if answer is None else int(getattr(errno, answer))
