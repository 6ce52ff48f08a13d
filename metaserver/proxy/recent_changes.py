"""The changes that a proxy has applied, and that mounts at other nodes may not have acknowledged yet.

Only the leader knows when all mounts have acknowledged a change. With each renewal of the link, it reports the index up to
which all changes are acknowledged. An answer that shows a newer change is held back while the proxy asks the leader
(serving/held_answers.py).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Final

from keelfs.core.snapshots.namespace import is_live
from keelfs.metaserver.proxy.uplink import CurrentLink
from keelfs.metaserver.session.acknowledgements import Subject
from keelfs.metaserver.session.streams import Stream
from keelfs.protos import link_pb2

_SUBJECTS_MAX: Final = 1 << 17


class RecentChanges:
    """Implements PendingChanges for a proxy. `index` returns the index of the last applied entry."""

    def __init__(self, link: CurrentLink, index: Callable[[], int]) -> None:
        self._link = link
        self._index = index
        self._changed: OrderedDict[Subject, int] = OrderedDict()  # subject -> index of its last change, oldest first
        self._unknown_until = 0  # changes up to this index may be missing from `_changed`

    def add(self, subjects: Collection[Subject]) -> None:
        """Record a change of the entry that is being applied."""
        changed, index, acknowledged = self._changed, self._index(), self._link.acknowledged_index
        for subject in subjects:
            changed[subject] = index
            changed.move_to_end(subject)
        while changed and (len(changed) > _SUBJECTS_MAX or next(iter(changed.values())) <= acknowledged):
            # An evicted change may still be unacknowledged, so from now on assume that anything may have changed at its index.
            self._unknown_until = max(self._unknown_until, changed.popitem(last=False)[1])

    def assume_all_changed(self) -> None:
        """Assume that everything has just changed.

        Call this when a mount arrives, because a volume's changes are recorded only while it has mounts at this proxy.
        """
        self._unknown_until = self._index()

    def is_pending(self, subjects: Sequence[Subject]) -> bool:
        indexes = [self._changed.get(subject, 0) for subject in subjects if is_live(subject[0])]
        return bool(indexes) and max(self._unknown_until, *indexes) > self._link.acknowledged_index

    def when_acknowledged(self, stream: Stream, subjects: Sequence[Subject], then: Callable[[], None]) -> None:
        retry = partial(self.when_acknowledged, stream, subjects, then)
        if stream.ending is not None:
            then()
        elif (uplink := self._link.get()) is None:
            self._link.wait(retry, stream)
        else:
            subject_messages = [link_pb2.Subject(ino=ino, name=name) for ino, name in subjects]
            request = link_pb2.Share(volume=stream.volume, session=stream.session, shown=subject_messages, index=self._index())
            uplink.ask(lambda item: retry() if item is None else then(), share=request)
