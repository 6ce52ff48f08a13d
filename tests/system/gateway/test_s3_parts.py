"""Reads by part number."""

from __future__ import annotations

import json
import os
import random
from pathlib import Path
from typing import Any

import pytest

from keelfs.core.model import XATTR_VALUE_MAX
from keelfs.gateway.record import parts_of
from tests.kit.real.gateways import PART, Keys, keys_of, refused, upload_parts

pytestmark = pytest.mark.needs("fuse")
DATA = random.Random(0).randbytes(PART + 1)


def part(s3: Any, bucket: str, key: str, number: int) -> tuple[int, str | None, int | None, bytes]:
    """GET a part, and return the status, the range, the number of parts and the data. Assert that HEAD agrees."""
    get, head = (call(Bucket=bucket, Key=key, PartNumber=number) for call in (s3.get_object, s3.head_object))
    summaries = [
        (response["ResponseMetadata"]["HTTPStatusCode"], response.get("ContentRange"), response.get("PartsCount"))
        for response in (get, head)
    ]
    data = get["Body"].read()
    assert (summaries[0], get["ETag"], len(data)) == (summaries[1], head["ETag"], head["ContentLength"])
    return *summaries[0], data


@pytest.mark.full
def test_each_part_of_an_upload_can_be_read_until_a_mount_changes_the_file(s3: Any, folder: Path, bucket: str) -> None:
    upload = upload_parts(s3, bucket, "k", DATA[:PART], b"unused", DATA[1:], b"end")
    del upload["MultipartUpload"]["Parts"][1]
    s3.complete_multipart_upload(**upload)
    s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/k", MetadataDirective="REPLACE")
    size = 2 * PART + 3
    assert part(s3, bucket, "k", 1) == (206, f"bytes 0-{PART - 1}/{size}", 3, DATA[:PART])
    assert part(s3, bucket, "k", 2) == (206, f"bytes {PART}-{2 * PART - 1}/{size}", 3, DATA[1:])
    assert part(s3, bucket, "k", 3) == part(s3, bucket, "copy", 3) == (206, f"bytes {size - 3}-{size - 1}/{size}", 3, b"end")
    assert "PartsCount" not in s3.head_object(Bucket=bucket, Key="k")
    with refused("InvalidPartNumber"):
        s3.get_object(Bucket=bucket, Key="k", PartNumber=4)
    with refused("416"):
        s3.head_object(Bucket=bucket, Key="k", PartNumber=4)
    with (folder / "k").open("r+b") as file:
        file.write(b"new")
    assert part(s3, bucket, "k", 1) == (206, f"bytes 0-{size - 1}/{size}", None, (folder / "k").read_bytes())
    with refused("InvalidPartNumber"):
        s3.get_object(Bucket=bucket, Key="k", PartNumber=2)


def test_an_object_without_a_multipart_upload_has_one_part(s3: Any, folder: Path, bucket: str) -> None:
    s3.put_object(Bucket=bucket, Key="k", Body=b"data")
    (folder / "empty").touch()
    assert part(s3, bucket, "k", 1) == (206, "bytes 0-3/4", None, b"data")
    assert part(s3, bucket, "empty", 1) == (200, None, None, b"")
    assert "ChecksumCRC32" in s3.head_object(Bucket=bucket, Key="k", PartNumber=1, ChecksumMode="ENABLED")
    invalid_requests: list[tuple[str, dict[str, Any]]] = [
        ("InvalidPartNumber", {"PartNumber": 2}),
        ("InvalidArgument", {"PartNumber": 0}),
        ("InvalidArgument", {"PartNumber": 10_001}),
        ("InvalidRequest", {"PartNumber": 1, "Range": "bytes=0-1"}),
        ("PreconditionFailed", {"PartNumber": 1, "IfMatch": '"other"'}),
    ]
    for code, arguments in invalid_requests:
        with refused(code):
            s3.get_object(Bucket=bucket, Key="k", **arguments)


@pytest.mark.full
def test_forged_part_sizes_in_the_xattr_are_ignored(s3: Any, folder: Path, bucket: str) -> None:
    s3.put_object(Bucket=bucket, Key="k", Body=b"data")
    record = json.loads(os.getxattr(folder / "k", "user.s3"))
    for forged in ([[5, 1]], [[-4, 1], [8, 1]], [[0, 10**9], [4, 1]], [[2.0, 2]], [[2, -1], [6, 1]], "ab", 7):
        os.setxattr(folder / "k", "user.s3", json.dumps(record | {"parts": forged}).encode())
        assert part(s3, bucket, "k", 1) == (206, "bytes 0-3/4", None, b"data")


def test_the_part_sizes_of_any_upload_fit_into_half_an_xattr() -> None:
    assert parts_of([PART] * 9999 + [1]) == ((PART, 9999), (1, 1))
    for count in (2000, 10_000):
        assert (
            len(json.dumps(parts_of((5 << 30) - number for number in range(count)), separators=(",", ":")))
            < XATTR_VALUE_MAX // 2
        )


@pytest.mark.full
def test_uploads_and_copies_cross_a_junction(keys: Keys, s3: Any, folder: Path, bucket: str) -> None:
    """The parts are staged in the bucket's own volume, so an object in the attached volume cannot share their data."""
    cluster = keys.cluster
    cluster.keelfs("format", cluster.url_of(bucket), "--store", cluster.store)
    cluster.keelfs("volume", "attach", bucket, folder / "j")
    cluster.keelfs("grant", "add", "team", folder / "j")
    s3.complete_multipart_upload(**upload_parts(s3, bucket, "j/d/k", DATA[:PART], b"end"))
    s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/j/d/k")
    for body in (b"old", b"new"):
        s3.put_object(Bucket=bucket, Key="j/small", Body=body)
    assert (folder / "j/d/k").read_bytes() == (folder / "copy").read_bytes() == DATA[:PART] + b"end"
    assert keys_of(s3, bucket) == ["copy", "j/d/k", "j/small"]
    assert s3.get_object(Bucket=bucket, Key="j/small")["Body"].read() == b"new"
    for key in ("j/d/k", "j/small", "copy"):
        s3.delete_object(Bucket=bucket, Key=key)
    assert (folder / "j").is_dir()
    cluster.keelfs("grant", "revoke", "team", folder / "j")
