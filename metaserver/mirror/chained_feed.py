"""Lets a mirror pass its source's records on to another mirror of the same source.

This mirror's changelog holds those records, wrapped in its own entries (follower.py). They are extracted unchanged, with the
source's index, digest and payload. So a reader that follows this mirror gets the same records as from the source, and checks
the same digests.

Rules
 - A mirror has no map from the source's indexes to its own. So reading starts at a slightly earlier time, and nothing is sent
   until the reader's last record has been found, by index and digest.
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

#: The feed gives up after this many attempts without progress. Each takes a second if no records arrive, and less otherwise.
_IDLE_ATTEMPTS_MAX: Final = 5


class ChainedFeed:
    """The feed for one reader, which has the records of the source `cluster` up to `index`."""

    def __init__(self, cluster: str, index: int, digest: bytes) -> None:
        self._cluster = cluster
        self._index = index
        self._digest = digest
        self._found_start = False
        self._ended = False
        self._idle_attempts = 0  # consecutive batches or checks without progress for the reader

    def batch(self, piece: RecordBatch) -> changelog_pb2.Batch:
        """Extract the records that the reader needs, if any, from a piece of this mirror's changelog.

        Runs in a worker thread. Raises Damaged, or AdminError if this mirror is too far behind the reader.
        """
        records = changelog_pb2.Records(records=self._new_records(piece.decode()))
        if not records.records:
            if not self._found_start:
                self._count_idle_attempt("is behind the requesting mirror")
            return changelog_pb2.Batch()
        self._idle_attempts = 0
        raw = records.SerializeToString()
        body, deflated = deflate(raw)
        first, last = records.records[0].index, records.records[-1].index
        return changelog_pb2.Batch(records=body, deflated=deflated, size=len(raw), first=first, last=last)

    def _new_records(self, records: changelog_pb2.Records) -> Iterator[changelog_pb2.Record]:
        for record in records.records:
            for position, item in enumerate(raft_pb2.LogEntry.FromString(record.payload).items):
                if self._ended or (record.errnos and record.errnos[position]):
                    continue
                match item.WhichOneof("op"):
                    case "mirror_record":
                        source_record = item.mirror_record
                        if not self._found_start:
                            self._found_start = (source_record.index, source_record.digest) == (self._index, self._digest)
                        elif source_record.previous <= self._index < source_record.index:
                            self._index = source_record.index
                            yield changelog_pb2.Record(
                                index=source_record.index,
                                previous=source_record.previous,
                                payload=source_record.payload,
                                digest=source_record.digest,
                            )
                    case "turn_mirror":
                        self._ended = self._found_start
                        self._found_start = (item.turn_mirror.index, item.turn_mirror.digest) == (self._index, self._digest)
                    case "end_mirror":
                        self._ended = self._found_start  # after a failback, the reader's records come later

    def require_more(self, current: Mirror | None, follow_error: str) -> None:
        """Raise AdminError if no more records can be expected. Call this at the end of this mirror's changelog.

        `current` is this cluster's mirror record. `follow_error` is the reason why it is not following its source, or "".
        """
        if self._ended or current is None or current.cluster != self._cluster:
            raise _refusal(f"does not follow cluster {self._cluster[:64]} now")
        if not self._found_start and current.index > self._index:
            raise _refusal(f"lacks the changes after index {self._index} of its source")
        self._found_start = self._found_start or (current.index, current.digest) == (self._index, self._digest)
        if follow_error or not self._found_start:
            self._count_idle_attempt(
                f"receives no changes: {follow_error}" if follow_error else "is behind the requesting mirror"
            )
        else:
            self._idle_attempts = 0

    def _count_idle_attempt(self, reason: str) -> None:
        """Count an attempt without progress. After too many, raise AdminError, so that the reader tries the source itself."""
        self._idle_attempts += 1
        if self._idle_attempts > _IDLE_ATTEMPTS_MAX:
            raise _refusal(reason)


def _refusal(reason: str) -> AdminError:
    return AdminError(errno.EAGAIN, "nothing-more", f"this mirror {reason}")
