"""The snapshot commands and the Python API, on the same snapshots."""

from __future__ import annotations

import asyncio
import errno
import json

import pytest

import keelfs
from keelfs.base.errors import ClientError
from keelfs.cli.commands import snapshot
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.volume_url import VolumeUrl
from keelfs.config.target import settings_for


def test_snapshots_are_held_listed_and_deleted_after_their_directory_is_gone(
    volume: keelfs.Volume, capsys: pytest.CaptureFixture[str]
) -> None:
    data = f"{volume.url}/data"
    volume.mkdir("data")
    volume.write_bytes("data/f", bytes(100))
    volume.create_snapshot("data", "v1")
    snapshot.create(data, "v2")
    with pytest.raises(FileExistsError):
        volume.create_snapshot("data", "v2")
    snapshot.hold(data, "v1", "job")
    assert [(info.name, info.files, info.holds, info.former_path) for info in volume.snapshots("data")] == [
        ("v1", 1, ("job",), ""),
        ("v2", 1, (), ""),
    ]

    volume.rmtree("data")
    with pytest.raises(ClientError, match="job") as raised:
        snapshot.delete(data, "v1")
    assert raised.value.errno == errno.EBUSY
    with pytest.raises(ClientError, match="no hold keep; its holds: job"):
        snapshot.release(data, "v1")
    url = VolumeUrl.parse(f"{data}@v9")
    with pytest.raises(ClientError, match="keelfs snapshot list"):
        asyncio.run(MetaClient.connect(url, "test", access=settings_for(data).access(url.addresses)))
    snapshot.release(data, "v1", "job")
    volume.release_snapshot("data", "v1", "job")
    volume.delete_snapshot("data", "v1")
    capsys.readouterr()
    snapshot.list_snapshots(volume.url, as_json=True)
    (remaining,) = json.loads(capsys.readouterr().out)
    assert (remaining["name"], remaining["frees"], remaining["former_path"].rpartition("/")[2]) == ("v2", 100, "data")
    snapshot.list_snapshots(data)
    assert "v2" in capsys.readouterr().out
    snapshot.delete(data, "v2")
    assert volume.snapshots() == []


def test_a_snapshot_schedule_can_be_shown_replaced_and_turned_off(
    volume: keelfs.Volume, capsys: pytest.CaptureFixture[str]
) -> None:
    data = f"{volume.url}/data"
    volume.mkdir("data")
    volume.schedule_snapshots("data", hourly=24, weekly=4)
    snapshot.schedule(data)
    assert "24 hourly, 4 weekly" in "".join(capsys.readouterr())
    snapshot.schedule(data, daily=7)
    with pytest.raises(ClientError, match="no counts"):
        snapshot.schedule(data, daily=1, off=True)
    assert volume.snapshot_schedule("data") == {"hourly": 0, "daily": 7, "weekly": 0}
    snapshot.schedule(data, off=True)
    assert not any(volume.snapshot_schedule("data").values())
    for scheduled in volume.snapshots("data"):  # the schedule may have created snapshots meanwhile
        volume.delete_snapshot("data", scheduled.name)
