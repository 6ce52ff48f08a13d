"""The operations for policies and storage classes (lifecycle/). entry.py re-exports them."""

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
    """Move a file, or a directory with everything in it, to the trash, if a rule is still due for it."""

    parent: Ino
    name: bytes
    rule: str
    path_cookies: tuple[int, ...]  # the cookies of the entries from the policy's directory down to this one
    # For keep=N: two numbers for each newer entry that supersedes this one, namely its level in `path_cookies` and its cookie.
    newer: tuple[int, ...]
    digest: bytes  # a digest of the policy and all these entries, as the leader saw them
    unit_parts: int = 0  # for keep=N: the number of parts of the unit (lifecycle/units.py)
    # For keep=N: the `next_cookie` of the two directories above the unit, at the time when the leader read their symbolic
    # links. Entries that were added since then must be checked for links to the unit.
    next_cookies: tuple[int, ...] = ()


@operation("change_classes", "ops.change_classes.apply", Does.NOTHING, DiskUse.GROWS, Despite.NOTHING, visible=False, since=0,
    volume="stated", sent=None)  # fmt: skip
class ChangeClasses(Op):
    """Begin or finish moving slices to a storage class. An empty `storage_class` recalls them from an archive class."""

    volume: int
    storage_class: str
    begun: tuple[int, ...] = ()
    sizes: tuple[int, ...] = ()  # the size of each slice in `begun`
    chunks: tuple[bytes, ...] = ()  # for each slice in `begun`, the key of a live or saved chunk that holds it
    ended: tuple[int, ...] = ()
    ended_classes: tuple[str, ...] = ()  # the class that each slice in `ended` now has
    dropped: tuple[int, ...] = ()  # slices whose change is abandoned without recording a new class
