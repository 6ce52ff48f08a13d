"""The object checks of fsck on an s3:// store."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from keelfs.admin.fsck.run import FsckOptions
from keelfs.base.exit_codes import FsckExitCode
from keelfs.core import codec, keys
from tests.kit.servers.fsck_scene import Editor, Scene, build
from tests.kit.stores.object_servers import Bucket
from tests.unit.admin.fsck.object_damage import flip, fsck, path_of


@pytest.fixture
def bucket(moto: int, monkeypatch: pytest.MonkeyPatch) -> Iterator[Bucket]:
    with closing(Bucket(moto)) as bucket:
        for name, value in bucket.env.items():
            monkeypatch.setenv(name, value)
        yield bucket


def move(scene: Scene, bucket: Bucket) -> None:
    """Copy the objects into the bucket, and make it the first volume's store."""
    for path in scene.objects.rglob("*"):
        if path.is_file():
            bucket.put(path.relative_to(scene.objects).as_posix(), path.read_bytes())
    editor = Editor(scene)
    volume = codec.decode_volume(1, editor.get(keys.volume(1)))
    settings = {**json.loads(volume.settings_json), "store": bucket.url}
    editor.put(keys.volume(1), codec.encode_volume(volume._replace(settings_json=json.dumps(settings))))
    editor.close()


@pytest.mark.full
def test_fsck_finds_missing_short_and_damaged_objects_in_a_bucket(bucket: Bucket, tmp_path: Path) -> None:
    scene = build(tmp_path)
    move(scene, bucket)
    findings = fsck(scene, FsckOptions(deep=True))
    assert (findings.exit_code, findings.objects, findings.strays) == (FsckExitCode.OK, 9, 0)
    names = [path_of(scene, index).relative_to(scene.objects).as_posix() for index in range(3)]
    flip(path_of(scene, 2), 9)
    bucket.delete(names[0])
    bucket.put(names[1], b"short")
    bucket.put(names[2], path_of(scene, 2).read_bytes())
    assert fsck(scene, FsckOptions(deep=True)).counts == {"O1": 1, "O2": 1, "O3": 1}
