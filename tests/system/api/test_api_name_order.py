"""Reading only the names with a prefix."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import fsspec
import pytest

import keelfs
from keelfs.api import entries
from keelfs.client.session.meta_client import MetaClient
from keelfs.protos import meta_pb2 as pb

pytestmark = [pytest.mark.full, pytest.mark.needs("fuse")]


@pytest.fixture
def asked(here: Path, monkeypatch: pytest.MonkeyPatch) -> list[pb.ReadDir]:
    """The listings that are sent."""
    (here / "a").mkdir()
    for name in ("b", "a0", "a.txt", "a/x", "A", "a-"):
        (here / name).touch()
    sent, read = list[pb.ReadDir](), MetaClient.read

    def noted(self: MetaClient, one: pb.Request, *more: Any, **options: Any) -> Any:
        if one.HasField("readdir"):
            sent.append(one.readdir)
        return read(self, one, *more, **options)

    monkeypatch.setattr(MetaClient, "read", noted)
    monkeypatch.setattr(entries, "_PAGE_MAX", 2)
    return sent


def test_scandir_with_a_prefix(asked: list[pb.ReadDir], volume: keelfs.Volume) -> None:
    for prefix, names in (("a", ["a-", "a.txt", "a", "a0"]), ("a.", ["a.txt"]), ("a/", []), ("c", [])):
        assert [one.name for one in volume.scandir(prefix=prefix) if one.stat()] == names


def test_a_glob_reads_only_the_names_with_its_beginning(asked: list[pb.ReadDir], url: str) -> None:
    files = fsspec.filesystem("keel", skip_instance_cache=True)
    assert [one.rpartition("/")[2] for one in files.glob(f"{url}/a.*")] == ["a.txt"]
    assert [one.from_name for one in asked] == [b"a."]
