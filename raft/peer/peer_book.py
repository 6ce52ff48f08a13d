"""The peer book: remembers the other nodes' disks, to detect a node that comes back with an old copy of its disk.

Raft relies on disks that do not forget. An old copy, such as a restored image or a cloned virtual machine, has the right
*incarnation*, the ID of the disk. But its log lacks entries that the node has acknowledged, and the node's vote could make the
cluster lose these entries. Three checks detect an old copy:

- Every disk counts how often its node has started, and every handshake reports the count. A lower count than before means an
  older copy.
- Each start has a nonce. The same count with a different nonce means a second copy that was started equally often.
- The leader records the last entry known to be committed and durable on each disk. A log that ends earlier has lost entries.

The book is one checksummed file, which is replaced atomically. A start count is saved before the handshake continues. Log
positions are saved only periodically, because losing them in a crash only makes a check less strict. If the file cannot be
written, the node continues with the book in memory. If the file cannot be read, the node does not start: it would count its
starts from one again, and the other nodes would mistake its disk for an old copy.

The book guards against operators' mistakes and faulty disks. The safety of the log and the vote does not depend on it.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final

from crc32c import crc32c

from keelfs.base import pods
from keelfs.base.bounded import BoundedMap
from keelfs.base.log import get_logger
from keelfs.base.names import NAME
from keelfs.raft.errors import LogCorrupt
from keelfs.raft.log import atomic_file
from keelfs.raft.log.disk import Disk
from keelfs.raft.log.reserve import Reserve
from keelfs.raft.peer.peer_wire import NONCE_SIZE, NUMBER_MAX

FILE_NAME: Final = "peers"
PEERS_MAX: Final = 64

_MAGIC: Final = b"KEELPEERS1"
_SIZE_MAX: Final = 64 << 10
log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class KnownDisk:
    """The recorded state of a peer's disk. `term` and `index` identify a committed entry that was durable on it, or are 0."""

    incarnation: str
    start: int
    nonce: bytes
    term: int = 0
    index: int = 0


class PeerBook:
    """Owns the file `peers` of a directory that the caller has locked. Raft thread only."""

    def __init__(self, disk: Disk, directory: str, start: int, nonce: bytes, peers: dict[str, KnownDisk]) -> None:
        self.start = start  # how often this node has started on this disk, including now
        self.nonce = nonce
        self._reserve = Reserve(disk, directory)  # a node must be able to start on a full disk
        self._peers: BoundedMap[str, KnownDisk] = BoundedMap(PEERS_MAX)  # by name, least recently connected first
        self._peers.update(peers)
        self._dirty = False

    @classmethod
    def open(cls, disk: Disk, directory: str, *, random: Callable[[int], bytes] = os.urandom) -> PeerBook:
        """Load the book, and count this start durably. Raises LogCorrupt, OSError."""
        data = atomic_file.load(disk, directory, FILE_NAME, _SIZE_MAX)
        start, peers = (0, {}) if data is None else _decode(data, os.path.join(directory, FILE_NAME))
        book = cls(disk, directory, start + 1, random(NONCE_SIZE), peers)
        book._write()
        return book

    def get(self, name: str) -> KnownDisk | None:
        return self._peers.get(name)

    def rollback_evidence(self, name: str, reported: KnownDisk) -> str | None:
        """Return the evidence that the reported disk is an old copy, or None if there is none.

        `reported.term` and `reported.index` identify the last entry of its log.
        """
        recorded = self._peers.get(name)
        if recorded is None or recorded.incarnation != reported.incarnation:
            return None
        if reported.start < recorded.start:
            return f"it counts {reported.start} starts, and {recorded.start} were seen"
        if reported.start == recorded.start and reported.nonce != recorded.nonce:
            return f"another copy of it was started as often ({reported.start} times)"
        if reported.index < recorded.index or reported.term < recorded.term:
            return (
                f"its log ends with entry {reported.index} of term {reported.term}, and it had acknowledged entry "
                f"{recorded.index} of term {recorded.term}"
            )
        return None

    def record_start(self, name: str, reported: KnownDisk) -> None:
        """Record the start count and nonce of an accepted disk, and save them. A disk error is only logged."""
        recorded = self._peers.get(name)
        if recorded is None or recorded.incarnation != reported.incarnation:
            # Do not record the reported end of the log. It may be uncommitted, and so may legitimately be truncated later.
            recorded = replace(reported, start=0, term=0, index=0)
        self._peers.put(name, replace(recorded, start=reported.start, nonce=reported.nonce))
        if recorded.start != reported.start:
            self._dirty = True
            self.save()

    def note_committed(self, name: str, term: int, index: int) -> None:
        """Record that entry `index` of `term` is committed, and durable at `name`. Cheap; saved some time later.

        `term` must be the entry's term, not the leader's current term. The peer's log may end at this entry, and a higher term
        would then make its disk look like an old copy.
        """
        recorded = self._peers.get(name)
        if recorded is not None and index > recorded.index:
            self._peers[name] = replace(recorded, term=max(term, recorded.term), index=index)
            self._dirty = True

    def save(self) -> None:
        """Write the changes. A disk error is only logged: the other nodes' safety must not depend on this file."""
        if not self._dirty:
            return
        try:
            self._write()
        except OSError as error:
            log.warning("what is known of other nodes' disks could not be saved: %s", error)
        else:
            self._dirty = False

    def _write(self) -> None:
        self._reserve.replace(FILE_NAME, _encode(self.start, self._peers))


def _encode(start: int, peers: dict[str, KnownDisk]) -> bytes:
    records = {
        name: {
            "incarnation": recorded.incarnation,
            "start": recorded.start,
            "nonce": recorded.nonce.hex(),
            "term": recorded.term,
            "index": recorded.index,
        }
        for name, recorded in peers.items()
    }
    text = json.dumps({"start": start, "peers": records}, indent=1).encode() + b"\n"
    return b"%s %08x\n" % (_MAGIC, crc32c(text)) + text


def _decode(data: bytes, path: str) -> tuple[int, dict[str, KnownDisk]]:
    head, _, text = data.partition(b"\n")
    try:
        if head != b"%s %08x" % (_MAGIC, crc32c(text)):
            raise ValueError("it does not match its checksum")
        fields = json.loads(text)
        return _number(fields["start"]), {_name(name): _known_disk(recorded) for name, recorded in fields["peers"].items()}
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise LogCorrupt(
            f"{path}: cannot be read ({error}). It counts this node's starts, and without it the others would take the disk "
            f"for an old copy. Restore the file, or {pods.replace_node()}. On a single server, delete only this file instead"
        ) from error


def _known_disk(fields: dict[str, Any]) -> KnownDisk:
    nonce = bytes.fromhex(fields["nonce"])
    return KnownDisk(
        str(fields["incarnation"]), _number(fields["start"]), nonce, _number(fields["term"]), _number(fields["index"])
    )


def _name(name: str) -> str:
    if not NAME.fullmatch(name):
        raise ValueError("invalid node name")
    return name


def _number(value: object) -> int:
    if not isinstance(value, int) or not 0 <= value <= NUMBER_MAX:
        raise ValueError("a number out of bounds")
    return value
