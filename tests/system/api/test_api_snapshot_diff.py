"""`keelfs snapshot diff` and its call in the Python API."""

from __future__ import annotations

import json

import pytest

import keelfs
from keelfs.cli.commands import snapshot


@pytest.mark.full
def test_a_snapshot_diff_lists_added_modified_and_removed_paths(
    volume: keelfs.Volume, capsys: pytest.CaptureFixture[str]
) -> None:
    volume.makedirs("data/deep/er")
    volume.mkdir("data/old")
    for name in ("deep/er/written", "deep/read", "old/f", "retyped"):
        volume.write_bytes(f"data/{name}", b"1")
    volume.create_snapshot("data", "v1")
    volume.read_bytes("data/deep/read")
    assert volume.diff_snapshot("data", "v1") == []

    volume.write_bytes("data/deep/er/written", b"2")
    volume.rename("data/old", "data/new")
    volume.remove("data/retyped")
    volume.mkdir("data/retyped")
    expected = [
        (".", "modified", True),
        ("deep/er/written", "modified", False),
        ("new", "added", True),
        ("new/f", "added", False),
        ("old", "removed", True),
        ("old/f", "removed", False),
        ("retyped", "removed", False),
        ("retyped", "added", True),
    ]
    assert [tuple(difference) for difference in volume.diff_snapshot("data", "v1")] == expected
    volume.create_snapshot("data", "v2")
    volume.rmtree("data")
    assert {difference.change for difference in volume.diff_snapshot("data", "v2")} == {"removed"}
    with pytest.raises(FileNotFoundError):
        volume.diff_snapshot("data", "v1", "v3")

    snapshot.diff(f"{volume.url}/data", "v1", "v2", as_json=True)
    assert [tuple(difference.values()) for difference in json.loads(capsys.readouterr().out)] == expected
    snapshot.diff(f"{volume.url}/data", "v2", "v1")
    assert "- new/\n- new/f\n+ old/\n" in capsys.readouterr().out
