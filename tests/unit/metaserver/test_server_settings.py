"""Volume settings, and the detection of low disk space on a server."""

from __future__ import annotations

import json
from unittest.mock import Mock, patch

import pytest

from keelfs.core.ops.set_volume import CHANGEABLE, NOTED
from keelfs.metaserver.admin.dumps import begin_load_op
from keelfs.metaserver.background.space import SpaceWatch
from keelfs.metaserver.settings import SettingsError, check_volume_name, fill
from keelfs.protos import dump_pb2


def test_loading_a_dump_accepts_every_volume_setting():
    classes = {"prices": {"COLD": 0.5}, "write_classes": ["COLD"]}
    settings = dict.fromkeys(CHANGEABLE | NOTED) | json.loads(fill('{"store": "s3://bucket"}', "u1")) | classes
    load = begin_load_op("copy", dump_pb2.Header(settings_json=json.dumps(settings)).SerializeToString())
    assert {name: json.loads(load.settings_json)[name] for name in classes} == classes


def test_missing_volume_settings_get_their_defaults():
    assert json.loads(fill('{"store": "s3://bucket/prefix?endpoint=http://127.0.0.1:9000&region=eu"}', "u1")) == {
        "store": "s3://bucket/prefix?endpoint=http://127.0.0.1:9000&region=eu",
        "block_bytes": 4 << 20,
        "inline_bytes": 4096,
        "capacity_bytes": 0,
        "capacity_inodes": 0,
        "acl": True,
        "backup_interval_s": 3600,
        "backup_count": 24,
        "user_snapshots": 16,
        "durability": "async",
        "data_access": "direct",
        "trash_days": 0,
        "uuid": "u1",
    }


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "store is missing"),
        ("[1]", "JSON object"),
        ("{", "not JSON"),
        ("[" * 60_000, "not JSON"),
        ('{"store": "file:///x", "colour": 1}', "unknown settings: colour"),
        ('{"store": "file:///x", "uuid": "mine"}', "unknown settings: uuid"),
        ('{"store": "file:///x", "block_bytes": 5000000}', "power of two"),
        ('{"store": "file:///x", "block_bytes": true}', "block_bytes"),
        ('{"store": "file:///x", "inline_bytes": 65537}', "inline_bytes"),
        ('{"store": "file:///x", "capacity_bytes": -1}', "capacity_bytes"),
        ('{"store": "file://host/x"}', "absolute path"),
        ('{"store": "file:///"}', "absolute path"),
        ('{"store": "s3:///x"}', "bucket"),
        ('{"store": "ftp://x"}', "unknown scheme"),
        ('{"store": "s3://key:secret@bucket/x"}', "credentials"),
        ('{"store": "s3://key@bucket/x"}', "credentials"),
        ('{"store": "s3://bucket/x?secret_access_key=abc"}', "credentials"),
        ('{"store": "s3://bucket/x?session-token=abc"}', "credentials"),
        ('{"store": "s3://[bucket/x"}', "not a URL"),
        ('{"store": "file:///' + "x" * 5000 + '"}', "longer"),
        ("x" * 70_000, "limit"),
    ],
)
@pytest.mark.usefixtures("deep_recursion")
def test_invalid_settings_are_refused_with_a_reason(text, message):
    with pytest.raises(SettingsError, match=message):
        fill(text, "u1")


@pytest.mark.parametrize("name", ["", ".", "..", "a/b", "-a", "a b", "ä", "a" * 64, "a\n", "Home", "a.b", "a_b"])
def test_invalid_volume_names_are_refused(name):
    with pytest.raises(SettingsError, match="lowercase letters, digits and dashes"):
        check_volume_name(name)
    assert check_volume_name("home-2") == "home-2"


class WatchedDisk:
    """A fake disk under a `SpaceWatch`. It also stands in for the server's `pressure` and `store`."""

    def __init__(self):
        self.free, self.full_reason, self.used_bytes = 10**12, "", 1000
        self.reported_reasons = []
        self.watch = SpaceWatch(Mock(config=Mock(reserve_bytes=640), pressure=self, store=self))

    def stat(self):
        return Mock(file_bytes=1000, used_bytes=self.used_bytes)

    def look(self):
        with patch("keelfs.metaserver.background.space.free_bytes", return_value=self.free):
            if self.watch.check():
                self.reported_reasons.append(self.watch.reason)


def test_a_space_shortage_begins_below_the_reserve_and_ends_well_above_it():
    disk = WatchedDisk()
    for free, short in [(640, False), (639, True), (641, True), (649, True), (650, False), (641, False)]:
        disk.free = free
        disk.look()
        assert (disk.watch.reason is not None) == short, free
    assert [reason is None for reason in disk.reported_reasons] == [False, True]


def test_a_full_lmdb_map_is_reported_as_a_lack_of_space():
    disk = WatchedDisk()
    disk.full_reason = "map full"
    disk.look()
    assert "map full" in disk.reported_reasons[0]


def test_deletions_end_a_space_shortage_although_the_state_file_does_not_shrink():
    disk = WatchedDisk()
    disk.free = 600
    disk.look()
    disk.used_bytes -= 50
    disk.look()
    assert [reason is None for reason in disk.reported_reasons] == [False, True]
