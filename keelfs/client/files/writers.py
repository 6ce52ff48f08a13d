"""Tells the servers which files this mount is writing, and remembers which files other mounts are
(docs/internals/decisions.md).

A file is *changing* from the open of an appender, or from a write, until the next close(2) of a descriptor that can write.
The kernel does not say whether a close is the last one, and its RELEASE comes only after the call has returned. But a program
may then expect to map the file on another mount. So a close ends the report unless another descriptor is appending,
and a duplicate of the closed one renews it.

Most files are written in place and closed at once. They cost no message, because such a write is reported only by an fsync, or
after it has waited for REPORT_AFTER_S. Nor does their close wait for the end of a report, which forbids no mapping.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from keelfs.base.bounded import Recent
from keelfs.base.clock import Alarm
from keelfs.client.files.open_files import OpenFile
from keelfs.protos import meta_pb2 as pb

if TYPE_CHECKING:
    from keelfs.client.session.meta_api import MetaApi

APPENDS: Final = pb.WRITING_APPENDS
IN_PLACE: Final = pb.WRITING_IN_PLACE
NONE: Final = pb.WRITING_NONE
#: Delayed reports are sent up to half of this time early.
REPORT_AFTER_S: Final = 0.1
#: How long a program may need for a CPU after its close, before the kernel can send the RELEASE.
RELEASE_DUE_S: Final = 2.0
FRAME_INODES_MAX: Final = 4096
_ELSEWHERE_MAX: Final = 20_000


class Writers:
    """`elsewhere` has the files that other mounts were changing when the servers last said so. Their opens ask again."""

    def __init__(self, meta: MetaApi) -> None:
        self.elsewhere: Final = Recent[int, pb.Writing.ValueType](_ELSEWHERE_MAX)
        self._meta = meta
        self._reported: dict[int, pb.Writing.ValueType] = {}
        self._delayed: dict[OpenFile, int] = {}  # the number of ticks until each is reported
        self._alarm = Alarm(self._tick)
        meta.events.stream_started.subscribe(self._report_all)

    def begin(self, file: OpenFile, *, appends: bool) -> None:
        """Record a write, or the open of an appender."""
        if appends:
            file.writing = APPENDS
            self.report(file)
        elif not file.writing:
            file.writing = IN_PLACE
            self._delay(file, REPORT_AFTER_S)

    def end(self, file: OpenFile) -> bool:
        """Record a close. Returns whether that ends a report of appends."""
        file.writing = NONE
        self._delayed.pop(file, None)
        if reported := self._reported.pop(file.ino, NONE):
            self._meta.report_writers(pb.Writers(ended=[file.ino]))
        return reported == APPENDS

    def renew_later(self, file: OpenFile, *, has_duplicates: bool) -> None:
        """Record the answer to a close. An appender that is still there after a while is a duplicate of the closed one."""
        self._delay(file, REPORT_AFTER_S if has_duplicates else RELEASE_DUE_S)

    def report(self, file: OpenFile) -> None:
        """Send a file's report now, unless the servers have it."""
        if file.writing and self._reported.get(file.ino) != file.writing:
            self._reported[file.ino] = file.writing
            self._send([file.ino])

    def learn(self, ino: int, writing: pb.Writing.ValueType, file: OpenFile | None) -> None:
        """Record what the servers say about the other mounts."""
        if not writing:
            self.elsewhere.drop(ino)
            return
        self.elsewhere.put(ino, writing)
        if file is not None and writing == APPENDS:
            file.has_other_appenders = True

    def _delay(self, file: OpenFile, delay_s: float) -> None:
        self._delayed[file] = round(2 * delay_s / REPORT_AFTER_S)
        if not self._alarm.is_set:
            self._alarm.set(REPORT_AFTER_S / 2)

    def _tick(self) -> None:
        delayed, self._delayed = self._delayed, {}
        for file, ticks in delayed.items():
            if ticks > 1 and (file.appenders or file.writing):
                self._delayed[file] = ticks - 1
            elif file.appenders:
                self.begin(file, appends=True)
            else:
                self.report(file)
        if self._delayed:
            self._alarm.set(REPORT_AFTER_S / 2)

    def _report_all(self) -> None:
        """Repeat the reports on a new stream, because the servers keep them only as long as the stream lasts."""
        inodes = [*self._reported]
        for start in range(0, len(inodes), FRAME_INODES_MAX):
            self._send(inodes[start : start + FRAME_INODES_MAX])

    def _send(self, inodes: list[int]) -> None:
        appending = [ino for ino in inodes if self._reported[ino] == APPENDS]
        in_place = [ino for ino in inodes if self._reported[ino] == IN_PLACE]
        self._meta.report_writers(pb.Writers(appending=appending, in_place=in_place))
