"""The operations for data that ages (lifecycle/). entry.py exports them."""

from __future__ import annotations

from keelfs.core.declaration import Despite, DiskUse, Does, Op, operation
from keelfs.core.model import Ino


@operation("set_policy", "ops.set_policy.apply", Does.SET_ATTRIBUTES, DiskUse.FREE, Despite.NOTHING, visible=True, since=0,
    volume="of_ino", sent=None)  # fmt: skip
class SetPolicy(Op):
    """Give a directory a policy (lifecycle/rules.py). An empty `policy` removes it."""

    ino: Ino
    policy: str


@operation("expire", "ops.expire.apply", Does.REMOVE_NAME | Does.MOVE_DIRECTORY | Does.REGRANT, DiskUse.SAVES,
    Despite.NOTHING, visible=True, since=0, volume="of_parent", sent=None)  # fmt: skip
class Expire(Op):
    """Move a file or an empty directory to the trash, if a rule is still due for it."""

    parent: Ino
    name: bytes
    rule: str
    way: tuple[int, ...]  # the cookies of the entries from the policy's directory down to this one
    newer: tuple[int, ...]  # for keep=N: the level on that way and the cookie of each entry that supersedes it
    digest: bytes  # of the policy and all these entries, as the leader saw them
