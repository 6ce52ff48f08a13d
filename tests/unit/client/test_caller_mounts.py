"""The check of a caller's mounts where the mount knows less than root's does: in a mount pod, or on an older kernel."""

from __future__ import annotations

import itertools
import os
from unittest.mock import Mock

import pytest

from keelfs.base.errors import ClientError
from keelfs.client.commands import caller_mounts
from keelfs.client.commands.caller_mounts import CallerMounts, MountedTree
from keelfs.client.volume_url import VolumeUrl

URL = "keel://host/main/claim"
DATA = f"2 1 0:9 / /data rw - fuse.keelfs {URL} rw\n"
COVER = "3 2 0:5 / /data/a\\040b rw - tmpfs tmpfs rw\n"
SECOND = f"4 1 0:9 / /second ro - fuse.keelfs {URL} rw\n"


def mounts_in(monkeypatch: pytest.MonkeyPatch, *readings: str, is_passed: bool = False) -> CallerMounts:
    monkeypatch.setattr(caller_mounts, "_table_of", Mock(side_effect=itertools.cycle(map(str.encode, readings))))
    volumes = Mock(clients=lambda: [Mock(meta=Mock(url=VolumeUrl.parse(URL)))])
    return MountedTree(volumes, is_passed=is_passed).mounts_of(os.getpid(), 0)


def test_without_a_descriptor_every_mount_of_the_directory_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    found = mounts_in(monkeypatch, DATA + COVER + SECOND)
    assert found.read_only_part("/a/", 5) == ""
    for place in ("/", "/a b/", "/a b/c/"):
        with pytest.raises(ClientError, match="hides the files at /data/a b"):
            found.read_only_part(place, 5)


def test_a_passed_mount_needs_no_url(monkeypatch: pytest.MonkeyPatch) -> None:
    assert mounts_in(monkeypatch, "2 1 0:9 / /data rw - fuse fuse rw\n", is_passed=True).read_only_part("/", 1) == ""


@pytest.mark.parametrize(
    "readings", [[""], [DATA.replace("claim", "other")], [DATA, DATA + COVER], [DATA + COVER.replace("/data", "/moved")]]
)
def test_a_table_that_lacks_the_mount_or_changes_proves_nothing(monkeypatch: pytest.MonkeyPatch, readings: list[str]) -> None:
    with pytest.raises(ClientError, match="cannot verify"):
        mounts_in(monkeypatch, *readings).read_only_part("/", 1)


def test_a_table_from_another_users_namespace_proves_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(caller_mounts, "id_ranges", lambda pid, _: [pid])
    monkeypatch.setattr(os, "geteuid", lambda: 4999)
    assert mounts_in(monkeypatch, DATA) == CallerMounts()


def test_a_descriptor_of_another_directory_proves_nothing() -> None:
    with pytest.raises(ClientError, match="cannot verify"):
        CallerMounts(frozenset("/"), held=4).read_only_part("/a/", 5)
