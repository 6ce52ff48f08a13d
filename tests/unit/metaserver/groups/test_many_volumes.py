"""Costs that must not grow with the number of volumes. `python -m bench.volumes` measures the times."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from keelfs.base import terminal
from keelfs.core import entry as ops
from keelfs.dashboard.pages import VOLUMES_SHOWN
from keelfs.metaserver.data import deleter
from keelfs.metaserver.settings import fill
from tests.kit.real.served_dashboard import Visitor, dashboard, options_of, token_of
from tests.kit.servers.raft_groups import groups
from tests.kit.waiting import until


@pytest.mark.full
async def test_the_dashboard_paginates_and_searches_volumes(tmp_path: Path) -> None:
    def pages(*paths: str) -> list[str]:
        certs = cluster.tls().ca.parent
        with dashboard(tmp_path / "dashboard.log", cluster.listen(), *options_of(certs, "admin")) as server:
            visitor = Visitor(server.origin).log_in(token_of(certs, "admin"))
            return [visitor.get(path).text for path in paths]

    async with groups(tmp_path, 1) as cluster:
        creates = [ops.CreateVolume(f"v{n:03}", fill('{"store": "file:///x"}', f"{n:032}"), 0, 0, 0o755) for n in range(201)]
        await asyncio.gather(*map(cluster.sites[1].apply, creates))
        paths = ("/volumes", "/volumes?page=2", "/backups?search=v200", "/sessions")
        first, second, search_page, sessions = await asyncio.to_thread(pages, *paths)
    assert f"1 to {VOLUMES_SHOWN} of 201" in first
    assert [("v000" in page, "v200" in page) for page in (first, second, search_page)] == [(True, False), *[(False, True)] * 2]
    assert "No session matches" in sessions
    assert "v000" not in sessions, "a field replaces the list of all volumes"


async def test_the_deleter_does_not_scan_volumes_while_its_queue_is_empty(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deleter, "INTERVAL_S", 0.01)
    async with groups(tmp_path, 1) as cluster:
        await cluster.create("one")
        monkeypatch.setattr(deleter, "reads", reads := Mock(wraps=deleter.reads))
        await until(lambda: reads.pending_deletions.call_count > 2)
        assert not reads.volumes.called


def test_long_and_short_tables_have_the_same_layout(capsys: pytest.CaptureFixture[str]) -> None:
    tables = []
    for count in (1, 1000):
        terminal.print_table("", ("name", "n", "note"), [("名前\x1b[2J", 12345, "[bold]"), ("b", 1, "")] * count)
        tables.append([line.rstrip() for line in capsys.readouterr().out.splitlines()])
    assert (tables[1][:3], len(tables[1])) == (tables[0], 2001)
