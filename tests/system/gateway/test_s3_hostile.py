"""A hostile request fails without affecting anything else.

When the gateway stops, its log must contain no traceback and no secret (site.py).
"""

from __future__ import annotations

import contextlib
import os
import random
import socket
from pathlib import Path
from typing import Any

import pytest

from keelfs.gateway.serving import HEALTH
from tests.kit.budget import Budget
from tests.kit.real.gateways import Gateway, everything_in, keys_of, refused

pytestmark = pytest.mark.needs("fuse")


def test_no_key_or_symlink_escapes_the_bucket(gateway: Gateway, s3: Any, folder: Path, bucket: str) -> None:
    (folder.parent / "outside").write_bytes(b"private")
    (folder / "link").symlink_to("../outside")
    (folder / "up").symlink_to("..")
    os.mkfifo(folder / "fifo")
    (folder / os.fsdecode(b"not-utf-8-\xff")).touch()
    before = everything_in(folder.parent)
    for key in ("../outside", "./../outside", "link", "up/outside", "fifo", "/outside", "a%00b", "x" * 256, ".keelfs-upload-1"):
        assert gateway.raw("GET", f"/{bucket}/{key}")[0] == 404, key
        assert gateway.raw("PUT", f"/{bucket}/{key}", b"new")[0] in (400, 409), key
        assert gateway.raw("PUT", f"/{bucket}/copy", headers={"x-amz-copy-source": f"{bucket}/{key}"})[0] == 404, key
        assert gateway.raw("DELETE", f"/{bucket}/{key}")[0] == 204, key
    for path in ("/../team/outside", "/./outside", "//outside", "/.trash/x"):
        assert gateway.raw("GET", path)[0] == 404, path
    assert keys_of(s3, bucket) == keys_of(s3, bucket, Prefix="../") == keys_of(s3, bucket, Prefix="up/") == []
    assert (everything_in(folder.parent), (folder.parent / "outside").read_bytes()) == (before, b"private")


def test_a_signature_is_valid_only_for_the_request_that_was_signed(gateway: Gateway, folder: Path, bucket: str) -> None:
    path = f"/{bucket}/k"
    headers = gateway.signed("PUT", path, b"data", {"x-amz-meta-a": "1"})
    for status, attempt in (
        (403, ("PUT", f"{path}2", headers, b"data")),
        (403, ("PUT", f"{path}?uploads", headers, b"data")),
        (403, ("DELETE", path, headers, b"data")),
        (403, ("PUT", path, headers | {"x-amz-meta-a": "2"}, b"data")),
        (403, ("PUT", path, headers | {"x-amz-copy-source": "a/b"}, b"data")),
        (403, ("PUT", path, {}, b"data")),
        (400, ("PUT", path, headers, b"evil")),
    ):
        assert gateway.send(*attempt)[0] == status, attempt
    assert everything_in(folder) == []
    assert gateway.send("PUT", path, headers, b"data")[0] == 200
    with refused("SignatureDoesNotMatch"):
        gateway.client(secret="wrong").list_buckets()
    with refused("InvalidAccessKeyId"):
        gateway.client("nobody").list_buckets()


def test_a_presigned_url_works_only_with_its_own_method_and_expiry(gateway: Gateway, s3: Any, bucket: str) -> None:
    put, get = (
        s3.generate_presigned_url(call, {"Bucket": bucket, "Key": "a b+c"}).removeprefix(gateway.url)
        for call in ("put_object", "get_object")
    )
    assert gateway.send("PUT", put, {}, b"data")[0] == 200
    assert gateway.send("GET", get, {}) == (200, b"data")
    assert (
        gateway.send("PUT", get, {}, b"evil")[0]
        == gateway.send("GET", get.replace("Expires=3600", "Expires=9999"), {})[0]
        == 403
    )


@pytest.mark.parametrize(
    "more",
    [{"ServerSideEncryption": "AES256"}, {"ACL": "public-read"}, {"ObjectLockLegalHoldStatus": "ON"}, {"Tagging": "a=b"}],
)
def test_unsupported_s3_features_are_refused_as_not_implemented(
    s3: Any, folder: Path, bucket: str, more: dict[str, str]
) -> None:
    with refused("NotImplemented"):
        s3.put_object(Bucket=bucket, Key="k", Body=b"data", **more)
    with refused("NotImplemented"):
        s3.put_object_tagging(Bucket=bucket, Key="k", Tagging={"TagSet": []})
    assert everything_in(folder) == []


def test_xml_bombs_and_oversized_requests_are_refused(gateway: Gateway, bucket: str) -> None:
    bomb = '<!DOCTYPE a [<!ENTITY x "k">]><Delete><Object><Key>&x;</Key></Object></Delete>'
    for body in (bomb.encode(), bomb.encode("utf-16"), bomb.encode("utf-16-le"), b"<a>" * 100_000, b"\xff"):
        assert b"MalformedXML" in gateway.raw("POST", f"/{bucket}?delete", body)[1]
    headers = gateway.signed("POST", f"/{bucket}?delete") | {"Content-Length": str(1 << 40)}
    assert b"EntityTooLarge" in gateway.send("POST", f"/{bucket}?delete", headers)[1]
    with contextlib.suppress(ConnectionError):
        assert gateway.send("GET", "/", {"x-large": "x" * 40_000})[0] in (400, 431)
    assert gateway.send("GET", HEALTH, {})[0] == 200


@pytest.mark.full
@pytest.mark.budget(full_s=5)
def test_fuzzed_requests_cause_no_internal_error(gateway: Gateway, s3: Any, folder: Path, bucket: str, budget: Budget) -> None:
    s3.put_object(Bucket=bucket, Key="k", Body=b"data")
    os.setxattr(folder / "k", "user.s3", b'{"version":0,"etag":1,"headers":{"set-cookie":"x","content-type":"a\\r\\nb"}}')
    os.utime(folder / "k", (1e12, 1e12))
    values = [
        "",
        "-1",
        "0",
        "9" * 30,
        "%00",
        "%0D%0A",
        "%C2%B2",
        "..",
        "2",
        "bytes=1-0",
        "bytes=-0",
        "Mon, 99 Jan 99999 00:00:00 GMT",
    ]
    parameters = [
        "max-keys",
        "continuation-token",
        "list-type",
        "prefix",
        "uploadId",
        "partNumber",
        "uploads",
        "response-expires",
    ]
    names = [
        "Range",
        "If-Modified-Since",
        "If-Match",
        "Content-MD5",
        "x-amz-copy-source",
        "x-amz-trailer",
        "x-amz-checksum-crc32",
    ]
    for seed in budget.seeds():
        rng = random.Random(seed)
        for _ in range(100):
            query = "&".join(f"{name}={rng.choice(values[:9])}" for name in rng.sample(parameters, rng.choice([0, 0, 1, 2])))
            headers = {name: rng.choice(values) for name in rng.sample(names, rng.randint(0, 2))}
            method, path = rng.choice(
                [("GET", ""), ("GET", "/k"), ("HEAD", "/k"), ("PUT", "/new"), ("POST", "/k"), ("DELETE", "/new")]
            )
            assert gateway.raw(method, f"/{bucket}{path}?{query}", b"", headers)[0] != 500, (method, path, query, headers)


def test_a_broken_or_stalled_upload_changes_nothing_and_blocks_no_reader(
    gateway: Gateway, s3: Any, folder: Path, bucket: str
) -> None:
    s3.put_object(Bucket=bucket, Key="k", Body=b"old")
    with gateway.begin("PUT", f"/{bucket}/k", gateway.signed("PUT", f"/{bucket}/k", bytes(100)), bytes(50)) as slow:
        assert s3.get_object(Bucket=bucket, Key="k")["Body"].read() == b"old"
        slow.shutdown(socket.SHUT_WR)
        assert slow.recv(100) == b""
    assert (keys_of(s3, bucket), everything_in(folder), (folder / "k").read_bytes()) == (["k"], ["k"], b"old")
