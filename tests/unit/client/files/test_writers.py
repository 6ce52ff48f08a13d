"""What a mount tells the servers about its writers."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from keelfs.client.files import writers
from keelfs.client.files.open_files import OpenFile
from keelfs.client.files.writers import APPENDS, IN_PLACE, NONE, Writers
from keelfs.protos import meta_pb2 as pb
from tests.kit.waiting import let_pass_async, until

INO = 7


class Mount:
    def __init__(self) -> None:
        self.reports: list[pb.Writers] = []
        self.meta = Mock(report_writers=self.reports.append)
        self.writers = Writers(self.meta)
        self.file = OpenFile(INO, Mock(), Mock(), 0)


@pytest.fixture
def mount(monkeypatch: pytest.MonkeyPatch) -> Mount:
    monkeypatch.setattr(writers, "REPORT_AFTER_S", 0.002)
    return Mount()


async def test_a_file_that_is_written_and_closed_at_once_costs_no_message(mount: Mount) -> None:
    mount.writers.begin(mount.file, appends=False)
    mount.writers.end(mount.file)
    await let_pass_async(0.01, "a report would be due")
    assert mount.reports == []


async def test_a_writer_that_stays_is_reported_once(mount: Mount) -> None:
    mount.writers.begin(mount.file, appends=False)
    await until(lambda: mount.reports)
    mount.writers.report(mount.file)
    mount.writers.end(mount.file)
    assert mount.reports == [pb.Writers(in_place=[INO]), pb.Writers(ended=[INO])]


async def test_a_close_ends_the_report_and_a_remaining_appender_renews_it(mount: Mount) -> None:
    mount.file.appenders = 1
    mount.writers.begin(mount.file, appends=True)
    mount.writers.end(mount.file)
    mount.writers.renew_later(mount.file, has_duplicates=True)
    assert mount.reports == [pb.Writers(appending=[INO]), pb.Writers(ended=[INO])]
    await until(lambda: mount.reports[2:] == [pb.Writers(appending=[INO])])


async def test_the_first_close_of_an_appender_leaves_time_for_its_release(mount: Mount) -> None:
    """Regression: on a busy machine, the report came back before the release, and ended only after the close had returned."""
    mount.file.appenders = 1
    mount.writers.renew_later(mount.file, has_duplicates=False)
    await let_pass_async(0.01, "the report of a duplicate would be due")
    assert mount.reports == []


async def test_a_new_stream_gets_the_reports_again(mount: Mount) -> None:
    mount.writers.begin(mount.file, appends=True)
    mount.meta.events.stream_started.subscribe.call_args.args[0]()
    assert mount.reports == 2 * [pb.Writers(appending=[INO])]


async def test_an_open_file_remembers_only_appends_of_other_mounts(mount: Mount) -> None:
    seen = []
    for writing in (IN_PLACE, APPENDS, NONE):
        mount.writers.learn(INO, writing, mount.file)
        seen.append((mount.writers.elsewhere.get(INO), mount.file.has_other_appenders))
    assert seen == [(IN_PLACE, False), (APPENDS, True), (None, True)]
