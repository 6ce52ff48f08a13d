"""Three people who are not root, and doing something as one of them: a forked process with their ids and groups."""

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
    """Give this process the user's ids and groups, for good."""
    os.setgroups(user.groups)
    os.setresgid(user.gid, user.gid, user.gid)
    os.setresuid(user.uid, user.uid, user.uid)


def outcome(act: Callable[[], Any]) -> Any:
    """What `act` gives, or "E..." when it fails."""
    try:
        return act()
    except OSError as error:
        return errno.errorcode[error.errno or errno.EIO]


def as_user(user: User, act: Callable[[], Any]) -> Any:
    """The outcome of `act`, by way of JSON."""
    require("other-users")
    return Fork(lambda: become(user) or outcome(act)).result()


def refusal_to(user: User, act: Callable[[], object]) -> int:
    """The errno that `act` gives this user, 0 if none."""

    def tried() -> None:
        act()

    answer = as_user(user, tried)
    return 0 if answer is None else int(getattr(errno, answer))
