"""The grants in the state, and the operations that add and revoke them.

    GRANTS    version u8 | one line for each grant of the identity (grant.py)

A new cluster needs an administrator. So the client `admin` has the role admin as long as it has no key. If its last grant is
revoked, an empty value stays.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator
from functools import lru_cache
from typing import Final

from keelfs.core import keys
from keelfs.core.access import grant as grants
from keelfs.core.access.grant import Grant, Role
from keelfs.core.context import Context
from keelfs.core.entry import AddGrant, Result, RevokeGrant
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.txn import ReadTxn, WriteTxn

FIRST_ADMIN: Final = Grant("admin", Role.ADMIN)
GRANTS_MAX: Final = 64  # of one identity
EMPTY: Final = b"\x01"


@lru_cache(4096)
def decode(key: bytes, value: bytes) -> tuple[Grant, ...]:
    """Decode the stored grants of one identity. Raises CorruptState."""
    try:
        found = tuple(map(grants.decode, value[1:].splitlines()))
    except FsError as error:
        raise CorruptState(f"the grants of {key[1:]!r} cannot be read: {error.detail}") from error
    if value[:1] != EMPTY or any(keys.grants(one.name) != key for one in found):
        raise CorruptState(f"the grants of {key[1:]!r} have an unknown format, or another name")
    return found


def of_name(txn: ReadTxn, name: str) -> tuple[Grant, ...]:
    """The grants of an identity, expired ones included. A damaged record allows nothing; `fsck` reports it (I1)."""
    if not grants.NAME.fullmatch(name):
        return ()
    key = keys.grants(name)
    value = txn.get(key)
    if value is None:
        return by_default(name)
    try:
        return decode(key, value)
    except CorruptState:
        return ()


def by_default(name: str) -> tuple[Grant, ...]:
    """The grants of an identity without a key."""
    return (FIRST_ADMIN,) if name == FIRST_ADMIN.name else ()


def every(txn: ReadTxn) -> Iterator[Grant]:
    """All grants, by name."""
    names = {key[1:].decode("latin-1") for key, _ in txn.scan(keys.GRANTS)}
    for name in sorted(names | {FIRST_ADMIN.name}):
        yield from of_name(txn, name)


def add(txn: WriteTxn, _ctx: Context, op: AddGrant) -> Result:
    """Add a grant, or replace the one with its subject (result: existed). EINVAL if it is invalid, E2BIG for too many."""
    new = grants.decode(op.grant_json)
    old = of_name(txn, new.name)
    kept = [one for one in old if one.subject != new.subject]
    if len(kept) >= GRANTS_MAX:
        raise FsError(errno.E2BIG, f"{new.name} has {GRANTS_MAX} grants, which is the limit; revoke one, or use tokens")
    _store(txn, new.name, [*kept, new])
    return Result(existed=len(kept) < len(old))


def revoke(txn: WriteTxn, _ctx: Context, op: RevokeGrant) -> Result:
    """Revoke one of a name's grants, or all if no role is given. Result: their count. ENOENT if there was none."""
    old = of_name(txn, op.name)
    kept = [one for one in old if op.role and one.subject != (op.role, op.volume_name, op.path)]
    if len(kept) == len(old):
        raise FsError(errno.ENOENT, f"{op.name[:80]!r} has no such grant; `keelfs grant list` shows all")
    _store(txn, op.name, kept)
    return Result(count=len(old) - len(kept))


def _store(txn: WriteTxn, name: str, kept: list[Grant]) -> None:
    if kept or name == FIRST_ADMIN.name:
        lines = [grants.encode(one) for one in sorted(kept, key=lambda one: one.subject)]
        txn.put(keys.grants(name), EMPTY + "\n".join(lines).encode())
    else:
        txn.delete(keys.grants(name))
