"""Planted defects, at least one for each check of this simulation. The defects in jepsen/ can be planted too."""

from __future__ import annotations

import asyncio
from functools import partial
from types import SimpleNamespace

from jepsen import defects
from jepsen.defects import patch
from keelfs.api import client
from keelfs.client.cache import attr_cache
from keelfs.client.cache.attr_cache import AttrCache
from keelfs.client.cache.xattr_cache import XattrCache
from keelfs.client.lease.journal import Journal
from keelfs.client.session import meta_client
from keelfs.core import codec
from keelfs.core.inode import acl, acl_store
from keelfs.core.space import quotas
from keelfs.core.space.accounting import UsageAccounting
from keelfs.metaserver.lease import table
from keelfs.metaserver.lease.losses import Losses
from keelfs.metaserver.lease.machines import Machines
from keelfs.metaserver.serving import queries
from keelfs.metaserver.session.dormant import DormantSessions
from keelfs.metaserver.session.quota_reservations import Reservations
from keelfs.metaserver.store import layered
from tests.sim.coherence.cluster import SESSION_TTL_S


def keeps_permissions() -> None:
    """A client's cache of ACL decisions is keyed by the caller alone, and ignores the file's attributes."""

    class Permitted(set):
        def get(self, key):
            return key[1:] in self

        def put(self, key, _):
            self.add(key[1:])

    patch(client, Recent=lambda _: Permitted())


def misses_new_acls() -> None:
    """A client never forgets that an inode had no ACL."""
    is_absent, absent = XattrCache.is_absent, set()

    def was_ever_absent(cache, attr, name):
        if name.startswith(b"system.posix_acl") and is_absent(cache, attr, name):
            absent.add((cache, attr.ino, name))
        return (cache, attr.ino, name) in absent

    patch(XattrCache, is_absent=was_ever_absent)


def inherits_only_modes() -> None:
    """A new file gets its mode from the default ACL, but not the named entries."""
    original = acl.inherit
    patch(acl, inherit=lambda default, mode: acl.Inherited(original(default, mode)[0], None))


def ignores_limits() -> None:
    """Neither reservations nor commits check a limit."""
    defects.no_quotas()
    patch(quotas, byte_limits=lambda *_: {})


def charges_half() -> None:
    """A directory is charged for only half of its bytes."""
    original = UsageAccounting.add_to_directory

    def add(accounting, directory, cost, sign=1):
        original(accounting, directory, cost._replace(bytes=cost.bytes // 2), sign)

    patch(UsageAccounting, add_to_directory=add)


def recalls_no_reservations() -> None:
    """The leader refuses a write without asking other mounts for their unused reservations."""
    patch(Reservations, _ask_to_return=lambda *_: [])


def keeps_dead_reservations() -> None:
    """A session's reservations outlive it."""
    patch(Reservations, drop_session=lambda *_: None)


def syncs_nothing() -> None:
    """A sync does not wait for the changes in leased directories."""
    patch(Journal, settled=lambda *_: None)


def closes_dormant_sessions() -> None:
    """An expired session is closed permanently, so its mount cannot deliver its late changes."""
    patch(DormantSessions, next_to_close=lambda dormant, now: next(iter(dormant), 0))


def gives_up_waiting() -> None:
    """A call times out after waiting for a session's time to live."""
    patch(meta_client, Timeouts=partial(meta_client.Timeouts, read_s=SESSION_TTL_S, change_s=SESSION_TTL_S))


def forgets_claims() -> None:
    """A new leader does not load the claims."""
    patch(table, claims=SimpleNamespace(of_session=lambda *_: ()))


def leases_anywhere() -> None:
    """A mount gets exclusive leases on the leader's machine."""
    patch(Machines, is_safe=lambda *_: True)


def keeps_claims() -> None:
    """The claims of a revoked lease last until its session ends."""
    patch(table.LeaseTable, settle_revoked=lambda *_: None)


def hides_losses() -> None:
    """A session that ends before it has written back leaves no record."""
    patch(Losses, _record=lambda *_: asyncio.sleep(0))


def leaks_acls() -> None:
    """A stored ACL is never released. No client can notice that."""
    patch(acl_store, release=lambda *_: None)


def diverges() -> None:
    """One node stores different access times, and the chain digest is disabled."""
    original = codec.encode_inode

    def encode(inode):
        is_affected = getattr(asyncio._get_running_loop(), "address", "") == "n3"
        return original(inode._replace(atime_ns=inode.atime_ns | 1) if is_affected else inode)

    patch(codec, encode_inode=encode)
    patch(layered, fold=lambda digest, *_: digest)


def shows_changes_early() -> None:
    """A read does not wait until the changes that it shows are acknowledged."""
    patch(queries, hold_last_answer=lambda *_: False)


def keeps_unwatched_attributes() -> None:
    """When a directory's watch ends, the client forgets its names, but not the attributes of its files."""
    patch(AttrCache, drop_children=lambda *_: set())


def keeps_busy_times() -> None:
    """The times of a busy directory do not expire."""
    patch(attr_cache, BUSY_TIMES_S=1000.0)


_OWN = (
    *(shows_changes_early, keeps_unwatched_attributes, keeps_busy_times),
    *(keeps_permissions, misses_new_acls, inherits_only_modes),
    *(ignores_limits, charges_half, recalls_no_reservations, keeps_dead_reservations),
    *(leases_anywhere, keeps_claims, hides_losses),
    *(syncs_nothing, closes_dormant_sessions, gives_up_waiting, forgets_claims, leaks_acls, diverges),
)
OWN = {defect.__name__.replace("_", "-"): defect for defect in _OWN}
DEFECTS = OWN | {name: defect.patch for name, defect in defects.DEFECTS.items()}
