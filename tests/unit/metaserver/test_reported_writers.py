"""The leader's table of the files that mounts are writing."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from keelfs.core.cluster import formats
from keelfs.core.model import Mode
from keelfs.metaserver.leader.leader_tables import LeaderTables
from keelfs.metaserver.session import writers
from keelfs.metaserver.session.open_files import OpenFiles
from keelfs.metaserver.session.writers import Writers
from keelfs.protos import meta_pb2 as pb

INO, READER = 7, 99


def stream_of(session: int, mode: Mode | None = None) -> Mock:
    return Mock(session=session, ending=None, guard=mode and Mock(grant=Mock(mode=mode)))


def opened_by(*sessions: int) -> OpenFiles:
    files = OpenFiles()
    for session in sessions:
        files.add(session, INO)
    return files


def test_an_appender_outranks_a_writer_in_place_until_it_ends() -> None:
    table, first, second = Writers(opened_by(1, 2)), stream_of(1), stream_of(2)
    assert table.take(first, pb.Writers(in_place=[INO])) == [(2, INO, pb.WRITING_IN_PLACE)]
    assert table.take(second, pb.Writers(appending=[INO])) == [(1, INO, pb.WRITING_APPENDS)]
    assert [table.of(INO, besides=session) for session in (READER, 2)] == [pb.WRITING_APPENDS, pb.WRITING_IN_PLACE]
    table.take(second, pb.Writers(ended=[INO]))
    assert table.of(INO, besides=READER) == pb.WRITING_IN_PLACE
    table.drop_stream(first)
    assert not table


def test_the_first_appender_hears_of_the_second() -> None:
    """Regression: it went on as if it were alone."""
    table = Writers(opened_by(1, 2, 3))
    told = [{told for told, *_ in table.take(stream_of(session), pb.Writers(appending=[INO]))} for session in (1, 2, 3)]
    assert told == [{2, 3}, {1}, set()]


def test_a_report_counts_only_while_its_session_has_the_file_open() -> None:
    table = Writers(files := opened_by())
    assert table.take(stream_of(1), pb.Writers(appending=[INO])) == []
    assert table.of(INO, besides=READER) == pb.WRITING_NONE
    files.add(1, INO)
    assert table.of(INO, besides=READER) == pb.WRITING_APPENDS


def test_a_client_that_may_only_read_cannot_take_the_cache_from_others() -> None:
    tables = Mock(writers=Writers(opened_by(1)), followers=Mock())
    LeaderTables.take_writers(tables, stream_of(1, Mode.READ_ONLY), pb.Writers(appending=[INO], followed=[INO]))
    assert not tables.writers
    tables.followers.take.assert_not_called()


def test_the_reports_of_a_stream_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writers, "HELD_MAX", 2)
    table = Writers(opened_by(1))
    table.take(stream_of(1), pb.Writers(appending=[1, 2, INO]))
    assert table.of(INO, besides=READER) == pb.WRITING_NONE


@pytest.mark.parametrize("is_finalized", [False, True])
def test_other_mounts_hear_of_writers_only_after_finalize(monkeypatch: pytest.MonkeyPatch, is_finalized: bool) -> None:
    monkeypatch.setattr(formats, "has_0_6", lambda txn: is_finalized)
    files = opened_by(1, READER)
    tables = Mock(open_files=files, writers=Writers(files))
    LeaderTables.take_writers(tables, stream_of(1), pb.Writers(appending=[INO]))
    assert [call.args[0] for call in tables._notify.call_args_list] == [READER] * is_finalized
    assert bool(LeaderTables.writing_of(tables, stream_of(READER), INO)) == is_finalized
