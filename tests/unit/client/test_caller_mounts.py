"""Checking a caller's mounts with limited information, as in a mount pod or on an older kernel."""

from __future__ import annotations

import itertools
import os
from functools import partial
from unittest.mock import Mock, mock_open

import pytest

from keelfs.base import rate
from keelfs.base.errors import ClientError
from keelfs.base.user_namespace import IdRange
from keelfs.client.commands import caller_mounts
from keelfs.client.commands.caller_mounts import CallerMounts, MountedTree
from keelfs.client.files import permission
from keelfs.client.operations import UNKNOWN_ID, Caller
from keelfs.client.volume_url import VolumeUrl
from keelfs.fuseclient.kernel import idmap
from keelfs.fuseclient.kernel.protocol import Opcode
from tests.kit.logs import capture_logs

URL = "keel://host/main/claim"
DATA = f"2 1 0:9 / /data rw - fuse.keelfs {URL} rw\n"
COVER = "3 2 0:5 / /data/a\\040b rw - tmpfs tmpfs rw\n"
SECOND = f"4 1 0:9 / /second ro - fuse.keelfs {URL} rw\n"


def mounts_in(monkeypatch: pytest.MonkeyPatch, *readings: str, is_passed: bool = False) -> CallerMounts:
    monkeypatch.setattr(caller_mounts, "_table_of", Mock(side_effect=itertools.cycle(map(str.encode, readings))))
    volumes = Mock(clients=lambda: [Mock(meta=Mock(url=VolumeUrl.parse(URL)))])
    return MountedTree(volumes, is_passed=is_passed).mounts_of(os.getpid(), 0)


def test_every_mount_of_a_directory_is_checked_if_the_caller_passes_no_descriptor(monkeypatch: pytest.MonkeyPatch) -> None:
    mounts = mounts_in(monkeypatch, DATA + COVER + SECOND)
    assert mounts.read_only_part("/a/", 5) == ""
    for place in ("/", "/a b/", "/a b/c/"):
        with pytest.raises(ClientError, match="hides the files at /data/a b"):
            mounts.read_only_part(place, 5)


def test_a_mount_with_a_passed_descriptor_is_recognized_without_its_url(monkeypatch: pytest.MonkeyPatch) -> None:
    assert mounts_in(monkeypatch, "2 1 0:9 / /data rw - fuse fuse rw\n", is_passed=True).read_only_part("/", 1) == ""


@pytest.mark.parametrize(
    "readings", [[""], [DATA.replace("claim", "other")], [DATA, DATA + COVER], [DATA + COVER.replace("/data", "/moved")]]
)
def test_an_incomplete_or_changing_mount_table_is_not_trusted(monkeypatch: pytest.MonkeyPatch, readings: list[str]) -> None:
    with pytest.raises(ClientError, match="cannot verify"):
        mounts_in(monkeypatch, *readings).read_only_part("/", 1)


def test_a_mount_table_from_another_users_namespace_is_not_trusted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(caller_mounts, "id_ranges", lambda pid, _: [pid])
    monkeypatch.setattr(os, "geteuid", lambda: 4999)
    assert mounts_in(monkeypatch, DATA) == CallerMounts()


def test_a_descriptor_of_another_directory_is_not_trusted() -> None:
    with pytest.raises(ClientError, match="cannot verify"):
        CallerMounts(frozenset("/"), held=4).read_only_part("/a/", 5)


def test_reading_slow_mount_tables_is_rate_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses_s: list[float] = []
    monkeypatch.setattr(rate, "time", Mock(thread_time_ns=itertools.count(step=10**9).__next__))  # a second for each reading
    monkeypatch.setattr(rate, "Pace", partial(rate.Pace, clock=lambda: sum(pauses_s), sleep=pauses_s.append))
    assert mounts_in(monkeypatch, DATA).roots
    assert pauses_s == [5] * 15


def test_parsing_a_mount_table_with_a_long_path_and_many_submounts_uses_bounded_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    covers = "".join(f"{number} 2 0:5 / /data/{number} rw - tmpfs tmpfs rw\n" for number in range(3, 99))
    assert not mounts_in(monkeypatch, DATA.replace(" / ", f" {'/deep' * 20_000} ") + covers).roots


@pytest.mark.parametrize(("lines", "uid"), [(10, 0), (10_000, 70_000)])
def test_idmap_gives_up_on_a_containers_oversized_mount_table(monkeypatch: pytest.MonkeyPatch, lines: int, uid: int) -> None:
    open_mock = mock_open(read_data=(DATA.replace("rw", "rw,idmapped") + COVER * lines).encode())
    monkeypatch.setattr(permission, "open", open_mock, raising=False)
    monkeypatch.setattr(idmap, "shares_user_namespace", lambda _: False)
    monkeypatch.setattr(idmap, "id_ranges", lambda *_: [IdRange(0, 70_000, 1000)])
    monkeypatch.setattr(idmap, "ids_of", lambda _: (70_000, 70_000))
    monkeypatch.setattr(idmap, "_next_warning_s", 0.0)
    caller = Caller(UNKNOWN_ID, UNKNOWN_ID, os.getpid())
    assert not permission.is_identified(idmap.identify(Opcode.GETXATTR, caller))
    assert not open_mock.called
    with capture_logs() as logs:
        assert {idmap.identify(Opcode.SETATTR, caller).uid for _ in range(3)} == {uid}
    assert [record["pid"] for record in logs] == [caller.pid] * bool(uid)
