"""Receipts: the stored outcomes of changes with a request ID. They deduplicate retries across sessions.

Each attempt carries the same *ticket*: a hash of the request ID, followed by a fingerprint of the request.

Rules
 - A change that succeeds gets its receipt in the same transaction. Later attempts are refused with EALREADY instead of getting
   the first result. A later attempt's path may have resolved to other inodes, and observers of the log would wrongly associate
   those inodes with the first result.
 - After any failure, the client sends the operation Settle, which returns the outcome in the receipt. If there is no receipt
   yet, Settle first records the client's failure as the outcome. A failure is therefore final too, because a delayed attempt
   finds the receipt and is refused.
 - A receipt belongs to its session's identity. Tokens may share an identity, so the service hashes a token's directory with
   its request IDs. Clients cannot forge tickets, because only the service can open a stateless session.
 - A volume's receipts are kept in generations, of which only the last two are valid. Each lasts for at least GENERATION_NS.
"""

from __future__ import annotations

import errno
import hashlib
import struct
from collections.abc import Callable
from itertools import islice, takewhile
from typing import Final, NamedTuple

from keelfs.core import codec, keys
from keelfs.core.context import Context, load_volume
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.result import Result
from keelfs.core.session_entry import TICKET_BYTES, ExpireReceipts, Settle
from keelfs.core.txn import ReadTxn, WriteTxn

GENERATION_NS: Final = 600 * 1_000_000_000
#: The maximum numbers of receipts in one generation. The first limit applies to a certificate name together with all its
#: tokens. The second applies to the tokens of that name that share one label.
PER_NAME_MAX: Final = 500_000
PER_TOKEN_MAX: Final = 100_000
#: The errno of Settle for a request ID that was used for another request.
REUSED: Final = errno.ENOTUNIQ
HASH_BYTES: Final = TICKET_BYTES // 2

_GENERATION: Final = struct.Struct(">BQq")
#: The kinds of keys within a generation.
_COUNT: Final = b"c"
_RECEIPT: Final = b"r"


class Generation(NamedTuple):
    """A volume's newest generation. `began_ns` is a steady time."""

    number: int
    began_ns: int


class Receipt(NamedTuple):
    """The fingerprint of a request, and the outcome that every Settle with this fingerprint returns."""

    fingerprint: bytes
    outcome: Result


def ticket(request_id: bytes, request: bytes) -> bytes:
    return _hash(request_id) + _hash(request)


def apply_once(txn: WriteTxn, ctx: Context, ticket: bytes, apply: Callable[[], Result]) -> Result:
    """Apply a change unless its ticket has a receipt, and write one if the change succeeds."""
    if isinstance(slot := _free_slot(txn, ctx, ticket), Result):
        return slot
    if not (result := apply()).errno:
        # `first` and `count` are reused here to identify the attempt that succeeded.
        slot.fill(Result(inode=result.inode, first=ctx.session, count=ctx.seq))
    return result


def fail_once(txn: WriteTxn, ctx: Context, ticket: bytes, refuse: Callable[[], Result]) -> Result:
    """Refuse a change for a reason that will not hold again. If it has a ticket, make the refusal the outcome of all attempts.

    That cannot wait for Settle. Another attempt could succeed before it, and nobody would hear of the refusal.
    """
    if not ticket:
        return refuse()
    if isinstance(slot := _free_slot(txn, ctx, ticket), Result):
        return slot
    refusal = refuse()
    slot.fill(Result(count=refusal.errno, detail=refusal.detail))
    return refusal


def _free_slot(txn: WriteTxn, ctx: Context, ticket: bytes) -> _Slot | Result:
    """Return the empty slot for an attempt's receipt, or the refusal of the attempt."""
    try:
        slot = _Slot(txn, ctx, ticket)
        if slot.find() is not None:
            return Result(errno.EALREADY, "an earlier attempt with this request ID has an outcome")
        slot.require_capacity()
    except FsError as refusal:
        return Result(refusal.errno, refusal.detail)
    return slot


def settle(txn: WriteTxn, ctx: Context, op: Settle) -> Result:
    """Return the stored outcome of a request. If there is none yet, the failure that `op` reports becomes the outcome.

    The result reuses `first` and `count`. After a success, they hold the session and seq of the successful attempt, and `inode`
    is set. After a failure, `count` holds the errno and `detail` the message. A failure is not returned as a refusal, because a
    refused operation must not write anything.
    """
    slot = _Slot(txn, ctx, op.ticket)
    if (receipt := slot.find()) is not None:
        if receipt.fingerprint != slot.fingerprint:
            raise FsError(REUSED, "this request ID was used for another request; give each change a new one")
        return receipt.outcome._replace(again=True)
    # The attempt was refused because of a receipt that has expired since. Recording that refusal would report a failure for a
    # change that may have succeeded.
    if op.errno == errno.EALREADY:
        raise FsError(errno.EAGAIN, "the outcome of the earlier attempt has just expired")
    slot.require_capacity()
    slot.fill(failure := Result(count=op.errno, detail=op.detail))
    return failure


class _Slot:
    """Reads and writes the receipt of one ticket. Raises FsError if the session is not allowed to have receipts."""

    def __init__(self, txn: WriteTxn, ctx: Context, ticket: bytes) -> None:
        value = txn.get(keys.session(ctx.session))
        # Refuse the sessions of mounts. A mount also opens sessions for its plain users, who could otherwise reach the receipts
        # of the mount's identity.
        if value is None or not (session := codec.decode_session(ctx.session, value, 0)).stateless:
            raise FsError(errno.EINVAL, "only a stateless session may use request IDs")
        name, is_token, _ = session.identity.partition("/")
        self.fingerprint: Final = ticket[HASH_BYTES:]
        self._txn = txn
        self._volume = ctx.volume
        self._generation = _current_generation(txn, ctx.volume, ctx.entry_ns)
        self._suffix = _RECEIPT + _hash(ticket[:HASH_BYTES] + session.identity.encode())
        self._limits = {name: PER_NAME_MAX, session.identity: PER_TOKEN_MAX} if is_token else {name: PER_NAME_MAX}

    def find(self) -> Receipt | None:
        for number in (self._generation.number, self._generation.number - 1):
            if (value := self._txn.get(keys.receipts(self._volume, number) + self._suffix)) is not None:
                return _decode_receipt(value)
        return None

    def require_capacity(self) -> None:
        for identity, limit in self._limits.items():
            if self._count(identity) >= limit:
                detail = f"{identity or 'this client'} has used {limit} request IDs within 10 minutes; try again later"
                raise FsError(errno.ENOBUFS, detail)

    def fill(self, outcome: Result) -> None:
        self._txn.put(keys.receipt_generation(self._volume), encode_generation(self._generation))
        self._txn.put(self._key(self._suffix), self.fingerprint + codec.encode_result(outcome))
        for identity in self._limits:
            self._txn.put(self._count_key(identity), codec.encode_count(self._count(identity) + 1))

    def _count(self, identity: str) -> int:
        value = self._txn.get(self._count_key(identity))
        return 0 if value is None else codec.decode_count(value)

    def _count_key(self, identity: str) -> bytes:
        return self._key(_COUNT + _hash(identity.encode()))

    def _key(self, suffix: bytes) -> bytes:
        return keys.receipts(self._volume, self._generation.number) + suffix


def _hash(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()[:HASH_BYTES]


# --- expiry -----------------------------------------------------------------------------------------------------------


def is_expiry_due(txn: ReadTxn, volume: int, now_ns: int) -> bool:
    """Whether ExpireReceipts would change anything at this steady time."""
    if (stored := _stored_generation(txn, volume)) is None:
        return False
    return stored != _current_generation(txn, volume, now_ns) or bool(_expired_keys(txn, volume, stored, 1))


def expire(txn: WriteTxn, ctx: Context, op: ExpireReceipts) -> Result:
    """Begin a new generation if one is due, and delete up to `op.limit` keys of expired generations."""
    load_volume(txn, op.volume)
    generation = _current_generation(txn, op.volume, ctx.entry_ns)
    txn.put(keys.receipt_generation(op.volume), encode_generation(generation))
    _delete(txn, op.volume, _expired_keys(txn, op.volume, generation, op.limit))
    return Result()


def destroy(txn: WriteTxn, volume: int, limit: int) -> bool:
    """Delete up to `limit` keys of any generation. Returns whether there was anything to delete."""
    if txn.get(keys.receipt_generation(volume)) is None:
        return False
    _delete(txn, volume, _oldest_keys(txn, volume, limit))
    return True


def _stored_generation(txn: ReadTxn, volume: int) -> Generation | None:
    value = txn.get(keys.receipt_generation(volume))
    return None if value is None else decode_generation(value)


def _current_generation(txn: ReadTxn, volume: int, now_ns: int) -> Generation:
    """Return the generation for new receipts, which might not be stored yet."""
    if (stored := _stored_generation(txn, volume)) is None:
        return Generation(1, now_ns)
    return stored if now_ns < stored.began_ns + GENERATION_NS else Generation(stored.number + 1, now_ns)


def _oldest_keys(txn: ReadTxn, volume: int, limit: int) -> list[bytes]:
    return [key for key, _ in islice(txn.scan(keys.all_receipts(volume)), limit)]


def _expired_keys(txn: ReadTxn, volume: int, current: Generation, limit: int) -> list[bytes]:
    return list(takewhile(lambda key: generation_of(key) < current.number - 1, _oldest_keys(txn, volume, limit)))


def _delete(txn: WriteTxn, volume: int, old_keys: list[bytes]) -> None:
    """Delete receipt keys. If none remain, delete the generation record too, so that an idle volume needs no more work."""
    for key in old_keys:
        txn.delete(key)
    if not _oldest_keys(txn, volume, 1):
        txn.delete(keys.receipt_generation(volume))


# --- encoding ---------------------------------------------------------------------------------------------------------


def generation_of(key: bytes) -> int:
    return keys.number_at(key, 5)


def encode_generation(generation: Generation) -> bytes:
    return _GENERATION.pack(codec.VERSION, *generation)


def decode_generation(value: bytes) -> Generation:
    if len(value) == _GENERATION.size:
        version, number, began_ns = _GENERATION.unpack(value)
        if version == codec.VERSION and 0 < number < 1 << 63:
            return Generation(number, began_ns)
    raise CorruptState(f"a generation of receipts: {len(value)} bytes that start with {value[:16].hex()}")


def decode(key: bytes, value: bytes) -> Receipt | int:
    """Decode a receipt or a count. Raises CorruptState."""
    return codec.decode_count(value) if key[:-HASH_BYTES].endswith(_COUNT) else _decode_receipt(value)


def _decode_receipt(value: bytes) -> Receipt:
    return Receipt(value[:HASH_BYTES], codec.decode_result(value[HASH_BYTES:]))
