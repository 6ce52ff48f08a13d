"""Bounds how far accepted changes may take an account beyond its limits (core/overdraft.py).

A client says itself that a change is accepted. So the leader adds up each identity's overdrafts, as its *debt* in each full
account. The debt ends when the account has room again. Data that was reserved in the account is no debt, because the leader has
promised that room, even if a limit was lowered since.

As a debt grows, the identity is stopped in two steps. Ordinary writes need none of them, because they get no reservation.

    EXTENDING_MAX   truncate(2) extends no file in the account, and its mounts stop the programs that fill mappings there
    CLAIMED_MAX     with a restricted grant, its changes are checked like those that are not accepted
"""

from __future__ import annotations

import contextlib
import errno
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from keelfs.base.counts import adjust
from keelfs.core import footprint, keys, overdraft
from keelfs.core.cluster import formats
from keelfs.core.entry import Result, SetAttr, SetAttrValid
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.inode.ancestors import parents_of
from keelfs.core.model import Inode
from keelfs.core.space import quotas
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access.caller import name_of
from keelfs.metaserver.lease.growth import stated_bytes
from keelfs.metaserver.lease.headroom import owner_scope
from keelfs.metaserver.session.quota_reservations import Reservations
from keelfs.metaserver.session.sessions import LiveSession
from keelfs.protos import meta_pb2

EXTENDING_MAX: Final = 256 << 20
#: The distance from EXTENDING_MAX is for the dirty pages in kernels and mounts, which arrive after their programs are stopped.
CLAIMED_MAX: Final = 4 << 30
#: An identity with debts in more accounts than this has the further ones in _OTHERS.
ACCOUNTS_MAX: Final = 256
#: Stands for accounts that are not known. A debt in it lasts as long as the leadership.
_OTHERS: Final = b""

_Debtor = tuple[str, int]  # an identity's name, and a volume


class _Claim(NamedTuple):
    """An accepted change without a result. `reserved_bytes` of it are held in `pool`, which is for `accounts`."""

    debtor: _Debtor
    unreserved_bytes: int
    reserved_bytes: int
    pool: int
    accounts: tuple[bytes, ...]


class Overdrafts:
    """The debts of one leadership. `clock_ns` returns the steady time."""

    def __init__(self, txn: ReadTxn, reservations: Reservations, clock_ns: Callable[[], int]) -> None:
        self._txn = txn
        self._reservations = reservations
        self._clock_ns = clock_ns
        self._debts: dict[_Debtor, Counter[bytes]] = {}  # by account
        self._claims: dict[tuple[int, int], _Claim] = {}  # by session and seq
        self._unreserved: Counter[_Debtor] = Counter()  # the sums of `_claims`
        self._reserved: Counter[int] = Counter()  # by pool

    # --- accepted changes ---

    def is_credible(self, session: LiveSession, request: meta_pb2.Request, kind: str) -> bool:
        """Whether a restricted client's change may count as accepted."""
        if session.volume in self._reservations.unlimited:
            return True
        claim = self._claim(session, request, kind)
        debts = self._debts_of(claim.debtor)
        size = self._unreserved[claim.debtor] + claim.unreserved_bytes
        # The reservation may be for other accounts than those in which the change will overdraw.
        in_debt = [debt + size + (0 if key in claim.accounts else claim.reserved_bytes) for key, debt in debts.items()]
        return max(in_debt, default=size) <= CLAIMED_MAX

    def begin(self, session: LiveSession, seq: int, request: meta_pb2.Request, kind: str) -> None:
        """Record an accepted change that is about to be logged. Call `end` with its outcome."""
        if session.volume not in self._reservations.unlimited and (session.id, seq) not in self._claims:
            claim = self._claims[session.id, seq] = self._claim(session, request, kind)
            self._count(claim, 1)

    def end(self, session: int, seq: int, outcome: object) -> None:
        """Add a change's overdraft to the debts. Its mount is told to reserve anew, since what it holds may be outdated."""
        if (claim := self._claims.pop((session, seq), None)) is None:
            return
        self._count(claim, -1)
        if not (isinstance(outcome, Result) and outcome.overdraft_bytes):
            return
        self._reservations.places.outdate(session)
        full: list[bytes] = []
        with contextlib.suppress(CorruptState):
            inodes = [part.inode for part in outcome.parts or (outcome,) if part.inode is not None]
            full = [key for key in self._accounts_of(inodes) if self._is_full(key)]
        debts = self._debts.setdefault(claim.debtor, Counter())
        for key in full or (_OTHERS,):
            reserved_bytes = claim.reserved_bytes if key in claim.accounts else 0
            if outcome.overdraft_bytes > reserved_bytes:
                debts[key if key in debts or len(debts) < ACCOUNTS_MAX else _OTHERS] += outcome.overdraft_bytes - reserved_bytes

    # --- mappings ---

    def overdraft_of(self, session: LiveSession, inode: Inode) -> meta_pb2.Overdraft.ValueType:
        """Return what a mount must know about the pages of a file's mappings for which it has no reservation."""
        if formats.of_state(self._txn) < overdraft.SINCE:
            return meta_pb2.OVERDRAFT_IMPOSSIBLE
        return meta_pb2.OVERDRAFT_EXCESSIVE if self._debt_in(session, inode) > EXTENDING_MAX else meta_pb2.OVERDRAFT_POSSIBLE

    def refusal_to_extend(self, session: LiveSession, op: SetAttr) -> FsError | None:
        """Return the error for a truncation that would make room for a mapping in a far overdrawn account, or None."""
        if not (self._debts and op.valid & SetAttrValid.SIZE):
            return None
        with contextlib.suppress(CorruptState):  # applying the change will report the corruption
            inode = footprint.find(self._txn, op.ino)
            if inode is not None and op.size > inode.size and self._debt_in(session, inode) > EXTENDING_MAX:
                return FsError(errno.EDQUOT, "the file's quota is far exceeded; free space, or have the limit raised")
        return None

    # --- internals ---

    def _claim(self, session: LiveSession, request: meta_pb2.Request, kind: str) -> _Claim:
        message = getattr(request, kind)
        size = stated_bytes(kind, message) + footprint.count(kind, message) * overdraft.INODE_BYTES
        pool = self._reservations.pool_of(session.id, message.pool) if kind in ("commit_slices", "run") else None
        if pool is None:
            return _Claim(_debtor(session), size, 0, 0, ())
        reserved_bytes = max(min(message.reserved_bytes, pool.held - self._reserved[pool.number], size), 0)
        return _Claim(_debtor(session), size - reserved_bytes, reserved_bytes, pool.number, tuple(dict(pool.accounts)))

    def _count(self, claim: _Claim, by: int) -> None:
        adjust(self._unreserved, claim.debtor, by * claim.unreserved_bytes)
        adjust(self._reserved, claim.pool, by * claim.reserved_bytes)

    def _debts_of(self, debtor: _Debtor) -> Counter[bytes]:
        """Return the debts, after dropping those in accounts that have room again."""
        debts = self._debts.get(debtor, Counter())
        with contextlib.suppress(CorruptState):
            for key in [key for key in debts if key != _OTHERS and not self._is_full(key)]:
                del debts[key]
        if not debts:
            self._debts.pop(debtor, None)
        return debts

    def _debt_in(self, session: LiveSession, inode: Inode) -> int:
        """Return the largest debt of the session's identity in one of a file's accounts. Raises CorruptState."""
        debts = self._debts_of(_debtor(session))
        return max([debts[key] for key in self._accounts_of([inode])]) if debts else 0

    def _accounts_of(self, inodes: Iterable[Inode]) -> set[bytes]:
        """Return the keys of the accounts that may limit these inodes. Raises CorruptState."""
        txn, accounts = self._txn, set[bytes]()
        # One inode stands for all with the same directory and owners, because a run has hundreds.
        for inode in {(inode.parent or -inode.ino, inode.uid, inode.gid): inode for inode in inodes}.values():
            directories = (ino for ino in parents_of(txn, inode) if txn.get(keys.tree(ino)) is not None)
            accounts.update(keys.tree(number) for number, _ in quotas.limits_above(txn, directories))
            accounts.update(owner_scope(inode.volume, footprint.owners_of([inode])), (keys.ledger(inode.volume),))
            if not inode.is_dir:  # a removed file still counts for its former directories
                accounts.update(quotas.byte_limits(txn, inode, self._clock_ns()))
        return accounts

    def _is_full(self, account: bytes) -> bool:
        """Whether an account has no room for bytes, or none for inodes. Raises CorruptState."""
        txn = self._txn
        if account.startswith(keys.LEDGER):
            return txn.get(account) is not None and 0 in quotas.headroom_of_volume(txn, keys.short_at(account, 1))
        if (usage := quotas.by_key(txn, account)) is None:
            return False
        if account.startswith(keys.TREE):
            usage = quotas.with_orphans(txn, keys.number_at(account), usage)
        return 0 in quotas.headroom(usage, self._clock_ns())


def _debtor(session: LiveSession) -> _Debtor:
    return name_of(session.identity), session.volume
