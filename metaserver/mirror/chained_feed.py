"""Lets a mirror pass its source's records on to another mirror of the same source.

This mirror's changelog holds those records, wrapped in its own entries (follower.py). They are extracted unchanged, with the
source's index, digest and payload. So a reader that follows this mirror gets the same records as from the source, and checks
the same digests.

Rules
 - Reading starts a little too early, by time, because a mirror does not remember where in its own log a record of the source
   is. Nothing is sent until the reader's last record was found, by index and digest.
 - Records that this mirror skipped or refused are skipped here as well.
 - Once the mirror has been promoted or follows another cluster, it has no more records of that source.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator
from typing import Final

from keelfs.core.cluster.mirror import Mirror
from keelfs.metaserver.changelog.block import deflate
from keelfs.metaserver.changelog.log import RecordBatch
from keelfs.metaserver.errors import AdminError
from keelfs.protos import changelog_pb2, raft_pb2

#: Each takes a second while there are no new records, and less otherwise.
_VAIN_MAX: Final = 5


class ChainedFeed:
    """The feed for one reader, whose last record of the source is `index`. `cluster`: the source's ID."""

    def __init__(self, cluster: str, index: int, digest: bytes) -> None:
        self._cluster = cluster
        self._index = index
        self._digest = digest
        self._begun = False
        self._ended = False
        self._vain = 0  # consecutive pieces without a record for the reader, and checks while this mirror received nothing

    def batch(self, piece: RecordBatch) -> changelog_pb2.Batch:
        """The reader's records in this piece of the mirror's changelog; may be empty. Runs in a worker thread. Raises Damaged,
        and AdminError when this mirror is too far behind the reader."""
        records = changelog_pb2.Records(records=self._new(piece.decode()))
        if not records.records:
            if not self._begun:
                self._wait("is behind the mirror that asks")
            return changelog_pb2.Batch()
        self._vain = 0
        raw = records.SerializeToString()
        body, deflated = deflate(raw)
        first, last = records.records[0].index, records.records[-1].index
        return changelog_pb2.Batch(records=body, deflated=deflated, size=len(raw), first=first, last=last)

    def _new(self, records: changelog_pb2.Records) -> Iterator[changelog_pb2.Record]:
        for record in records.records:
            for at, item in enumerate(raft_pb2.LogEntry.FromString(record.payload).items):
                if self._ended or (record.errnos and record.errnos[at]):
                    continue
                match item.WhichOneof("op"):
                    case "mirror_record":
                        one = item.mirror_record
                        if not self._begun:
                            self._begun = (one.index, one.digest) == (self._index, self._digest)
                        elif one.previous <= self._index < one.index:
                            self._index = one.index
                            yield changelog_pb2.Record(
                                index=one.index,
                                previous=one.previous,
                                payload=one.payload,
                                digest=one.digest,
                                counters=one.counters,
                            )
                    case "turn_mirror":
                        self._ended = self._begun
                        self._begun = (item.turn_mirror.index, item.turn_mirror.digest) == (self._index, self._digest)
                    case "end_mirror":
                        self._ended = self._begun  # after a failback, the reader's records come later

    def require_more(self, at: Mirror | None, trouble: str) -> None:
        """Check whether waiting for more records makes sense, after everything here was read. Raises AdminError if not. `at`:
        what this cluster mirrors now. `trouble`: why it does not follow its source."""
        if self._ended or at is None or at.cluster != self._cluster:
            raise _refusal(f"does not follow cluster {self._cluster[:64]} now")
        if not self._begun and at.index > self._index:
            raise _refusal(f"lacks the changes after index {self._index} of its source")
        self._begun = self._begun or (at.index, at.digest) == (self._index, self._digest)
        if trouble or not self._begun:
            self._wait(f"receives no changes: {trouble}" if trouble else "is behind the mirror that asks")
        else:
            self._vain = 0

    def _wait(self, reason: str) -> None:
        """Count a wait, and raise AdminError after too many: the source may have more."""
        self._vain += 1
        if self._vain > _VAIN_MAX:
            raise _refusal(reason)


def _refusal(reason: str) -> AdminError:
    return AdminError(errno.EAGAIN, "nothing-more", f"this mirror {reason}")
