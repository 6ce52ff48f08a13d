"""Listings that read only the names with a given prefix."""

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
    """The ReadDir requests that the client sends, for a directory with a few test files."""
    (here / "a").mkdir()
    for name in ("b", "a0", "a.txt", "a/x", "A", "a-"):
        (here / name).touch()
    sent, read = list[pb.ReadDir](), MetaClient.read

    def recording_read(self: MetaClient, request: pb.Request, *arguments: Any, **options: Any) -> Any:
        if request.HasField("readdir"):
            sent.append(request.readdir)
        return read(self, request, *arguments, **options)

    monkeypatch.setattr(MetaClient, "read", recording_read)
    monkeypatch.setattr(entries, "_PAGE_MAX", 2)
    return sent


def test_scandir_with_a_prefix_returns_only_matching_names(asked: list[pb.ReadDir], volume: keelfs.Volume) -> None:
    for prefix, names in (("a", ["a-", "a.txt", "a", "a0"]), ("a.", ["a.txt"]), ("a/", []), ("c", [])):
        assert [entry.name for entry in volume.scandir(prefix=prefix) if entry.stat()] == names


def test_a_glob_lists_only_the_names_with_its_literal_prefix(asked: list[pb.ReadDir], url: str) -> None:
    files = fsspec.filesystem("keel", skip_instance_cache=True)
    assert [path.rpartition("/")[2] for path in files.glob(f"{url}/a.*")] == ["a.txt"]
    assert [request.from_name for request in asked] == [b"a."]
