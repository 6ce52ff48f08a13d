"""The order of a mount's delayed reports of reads, and the access times that its programs set."""

from __future__ import annotations

from keelfs.client.filesystem import FileSystem
from keelfs.client.operations import FATTR_ATIME, AttrChanges, Caller
from tests.kit.client.local_meta import ROOT, LocalMeta
from tests.kit.client.local_mount import data_path
from tests.kit.waiting import until


async def test_an_earlier_read_does_not_replace_the_access_time_that_a_program_sets() -> None:
    """Regression: a second after `cat f; touch -a -t 200001010000 f`, the time was that of the read again."""
    meta = LocalMeta()
    meta.populate(ROOT, [b"touched", b"other"])
    fs = FileSystem(meta, data_path(meta))
    touched, other = meta.path(b"touched").ino, meta.path(b"other").ino
    for ino in (touched, other):
        fs.times.note(ino)
    changes = AttrChanges._make([0] * len(AttrChanges._fields))._replace(valid=FATTR_ATIME, atime_ns=1)
    await fs.attributes.setattr(touched, changes, None, Caller(0, 0, 0))
    fs.times.close()
    await until(lambda: meta.requests_for("note_reads"))
    assert [ino for report in meta.requests_for("note_reads") for ino in report.inodes] == [other]
    assert meta.path(b"touched").atime_ns == 1
