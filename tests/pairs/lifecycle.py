"""The features (see features.py) for policies, last-use tracking and usage reports."""

from __future__ import annotations

import itertools
import json
import os
from collections import Counter
from pathlib import Path

from keelfs import Volume
from tests.kit.real.cluster import VOLUME
from tests.kit.real.kernel_caches import sync_file_system
from tests.kit.waiting import wait_for
from tests.pairs.place import Check, Place


def _in_volume(place: Place, name: str = "") -> bytes:
    return bytes(Path("/", place.stage.directory, place.name, name))


def expiry(place: Place) -> Check:
    """A policy on the place moves a new file and the previous checkpoint to the trash at each check.

    It must skip an open file, an exempt file, and everything that the other feature has created.
    """
    cluster, numbers = place.stage.cluster, itertools.count()
    (place.here / "exempt").mkdir()
    (place.here / "exempt" / "file.due").write_bytes(b"exempt")
    (place.here / "ckpt-0").mkdir()
    (place.here / "ckpt-0" / "shard").write_bytes(b"ckpt-0" * 1500)
    (place.here / "spared").mkdir()
    os.fsync(place.open(place.here / "spared" / "open.due", os.O_RDWR | os.O_CREAT))
    place.stage.due_when_closed.append(spared := _in_volume(place, "spared"))
    place.held.callback(place.stage.due_when_closed.remove, spared)
    with cluster.admin() as admin:
        admin.set_policy(VOLUME, _in_volume(place, "exempt"), "exempt")
        admin.set_policy(VOLUME, _in_volume(place), "remove unmodified=0s name=*.due; remove name=ckpt-* keep=1 unmodified=0s")

    def check(place: Place) -> None:
        number = next(numbers)
        last, new = f"ckpt-{number}", f"ckpt-{number + 1}"
        due = {last: (place.here / last).stat().st_ino}
        shard = (place.here / last / "shard").stat().st_ino
        (place.here / new).mkdir()
        (place.here / new / "shard").write_bytes(new.encode() * 1500)
        with (place.here / "new.due").open("wb") as file:
            file.write(b"new.due" * 1500)
            due["new.due"] = os.fstat(file.fileno()).st_ino
        staying = {*os.listdir(place.here), new} - due.keys()

        def have_expired() -> bool:
            with cluster.admin() as admin:
                admin.run_policies(VOLUME, _in_volume(place))
            return due.keys().isdisjoint(os.listdir(place.here))

        wait_for(have_expired, "the files to expire")
        assert set(os.listdir(place.there)) == staying
        assert os.listdir(place.there / "spared") == ["open.due"]
        assert (place.there / "exempt" / "file.due").read_bytes() == b"exempt"
        for name, ino in due.items():
            (in_trash,) = (place.stage.root / ".trash").glob(f"*/0/*-{ino}-{name}")
            if name == last:  # a file whose owner has a quota becomes an entry of its own
                (in_trash,) = *in_trash.iterdir(), *(place.stage.root / ".trash").glob(f"*/0/{ino}-{shard}-shard")
            assert in_trash.read_bytes() == name.encode() * 1500

    return check


def last_use(place: Place) -> Check:
    """The servers remember that `file` was opened for reading, and do not count a write as a read."""
    with Volume(place.stage.cluster.url, read_only=True) as volume:  # it reports its reads when it closes
        volume.open(os.fsdecode(_in_volume(place, "file")), "rb").close()

    def check(place: Place) -> None:
        with Volume(place.stage.cluster.url) as volume:
            volume.write_bytes(os.fsdecode(_in_volume(place, "unread")), b"")
        inodes = [(place.there / name).stat().st_ino for name in ("file", "unread")]
        with place.stage.cluster.admin() as admin:
            assert [admin.inode_info(VOLUME, ino=ino).read_day > 0 for ino in inodes] == [True, False]
        (place.here / "unread").unlink()

    return check


def reports(place: Place) -> Check:
    """`keelfs find` and `keelfs usage` agree with a walk through the other mount."""

    def check(place: Place) -> None:
        sync_file_system(place.here)
        lines = place.stage.run("find", place.there, "--json").splitlines()
        rows = place.stage.json("usage", place.there)["rows"]
        files = {str(path): path.lstat() for path in place.there.rglob("*") if path.is_symlink() or not path.is_dir()}
        assert sorted((row["path"], row["ino"], row["size"]) for row in map(json.loads, lines)) == sorted(
            (path, info.st_ino, info.st_size) for path, info in files.items()
        )
        owners = {info.st_ino: info.st_uid for info in files.values()}
        assert Counter({row["id"]: row["files"] for row in rows}) == Counter(owners.values())

    return check
