"""boto3 against real gateways, compared with a mount."""

from __future__ import annotations

import base64
import fcntl
import hashlib
import io
import itertools
import os
import random
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from boto3.s3.transfer import TransferConfig
from botocore.auth import S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.exceptions import ClientError, IncompleteReadError, ResponseStreamingError

from tests.kit.budget import Budget
from tests.kit.real.gateways import PART, SECRET, Gateway, Keys, everything_in, keys_of, refused, upload_parts
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.needs("fuse")


def read(client: Any, bucket: str, key: str, **options: Any) -> bytes:
    return client.get_object(Bucket=bucket, Key=key, **options)["Body"].read()


@pytest.mark.full
@pytest.mark.parametrize("which", ["gateway", "secure"])
def test_the_s3_gateway_and_a_mount_see_each_others_changes_at_once(
    which: str, request: pytest.FixtureRequest, folder: Path, bucket: str
) -> None:
    s3, key = request.getfixturevalue(which).client(), "a b/ü+%&?.txt"
    for size in (0, 10, 5000, (1 << 20) + 1):
        data = os.urandom(size)
        etag = s3.put_object(Bucket=bucket, Key=key, Body=data)["ETag"]
        assert (folder / key).read_bytes() == data
        assert etag == f'"{hashlib.md5(data).hexdigest()}"' == s3.list_objects(Bucket=bucket)["Contents"][0]["ETag"]
        assert read(s3, bucket, key) == data
        times = (folder / key).stat()
        (folder / key).write_bytes(data := os.urandom(size or 1))
        os.utime(folder / key, ns=(times.st_atime_ns, times.st_mtime_ns))  # size and time do not show the change
        assert read(s3, bucket, key) == data  # boto3 would refuse the old checksum
        assert s3.head_object(Bucket=bucket, Key=key)["ETag"] != etag
    (folder / key).rename(folder / "moved")
    assert keys_of(s3, bucket) == ["a b/", "moved"]
    s3.delete_object(Bucket=bucket, Key="moved")
    assert everything_in(folder) == ["a b"]


def test_get_object_honors_ranges_and_preconditions(s3: Any, bucket: str) -> None:
    etag = s3.put_object(Bucket=bucket, Key="k", Body=b"0123456789")["ETag"]
    for byte_range, data in {"2-4": b"234", "7-": b"789", "-3": b"789", "-30": b"0123456789", "8-99": b"89"}.items():
        answer = s3.get_object(Bucket=bucket, Key="k", Range=f"bytes={byte_range}", IfMatch=etag)
        assert (answer["ResponseMetadata"]["HTTPStatusCode"], answer["Body"].read()) == (206, data)
    for code, options in {
        "InvalidRange": {"Range": "bytes=10-"},
        "304": {"IfNoneMatch": etag},
        "PreconditionFailed": {"IfMatch": "x"},
    }.items():
        with refused(code):
            read(s3, bucket, "k", **options)


def test_a_download_is_aborted_if_a_mount_changes_the_file(s3: Any, folder: Path, bucket: str) -> None:
    with (folder / "k").open("wb") as file:
        file.truncate(1 << 30)
    body = s3.get_object(Bucket=bucket, Key="k")["Body"]
    with (folder / "k").open("r+b") as file:
        file.write(b"new")
    with pytest.raises((IncompleteReadError, ResponseStreamingError)):
        all(body.iter_chunks(1 << 20))


def test_s3_copy_object_keeps_the_headers_and_does_not_duplicate_the_data(
    s3: Any, keys: Keys, folder: Path, bucket: str
) -> None:
    data, headers = os.urandom(100_003), {"ContentType": "x/y", "Metadata": {"a": "b c"}, "CacheControl": "no-cache"}
    s3.put_object(Bucket=bucket, Key="k", Body=data, **headers)
    s3.copy_object(Bucket=bucket, Key="d/copy", CopySource=f"{bucket}/k")
    s3.copy_object(Bucket=bucket, Key="k", CopySource=f"{bucket}/k", MetadataDirective="REPLACE", Metadata={"new": "1"})
    assert headers.items() <= s3.head_object(Bucket=bucket, Key="d/copy").items()
    assert s3.head_object(Bucket=bucket, Key="k")["Metadata"] == {"new": "1"}
    assert (folder / "d/copy").read_bytes() == (folder / "k").read_bytes() == data
    assert len(keys.cluster.objects("*_100003")) == 1


def test_a_multipart_upload_appears_atomically_on_completion(secure: Gateway, folder: Path, bucket: str) -> None:
    s3, parts = secure.client(), [os.urandom(PART + 1), b"a last part that is kept in the metadata"]
    upload = upload_parts(s3, bucket, "a/b/k", *parts, Metadata={"a": "b"})
    assert everything_in(folder) == []
    assert [entry["UploadId"] for entry in s3.list_multipart_uploads(Bucket=bucket)["Uploads"]] == [upload["UploadId"]]
    assert [part["Size"] for part in s3.list_parts(Bucket=bucket, Key="a/b/k", UploadId=upload["UploadId"])["Parts"]] == [
        *map(len, parts)
    ]
    with refused("BadDigest"):
        s3.complete_multipart_upload(**upload, ChecksumCRC32="AAAAAA==", ChecksumType="FULL_OBJECT")
    etag = hashlib.md5(b"".join(hashlib.md5(part).digest() for part in parts)).hexdigest()
    for _ in range(2):  # a client that has missed the response retries
        assert s3.complete_multipart_upload(**upload)["ETag"] == f'"{etag}-2"'
    assert (folder / "a/b/k").read_bytes() == b"".join(parts)
    assert s3.head_object(Bucket=bucket, Key="a/b/k")["Metadata"] == {"a": "b"}
    assert "Uploads" not in s3.list_multipart_uploads(Bucket=bucket)


def test_the_transfer_manager_uploads_copies_and_downloads_in_parts(s3: Any, folder: Path, bucket: str) -> None:
    data, config, download = os.urandom(PART + 70_000), TransferConfig(PART, 4, PART), io.BytesIO()
    s3.upload_fileobj(io.BytesIO(data), bucket, "k", Config=config)
    s3.copy({"Bucket": bucket, "Key": "k"}, bucket, "copy", Config=config)
    s3.download_fileobj(bucket, "copy", download, Config=config)
    assert download.getvalue() == data == (folder / "copy").read_bytes()


@pytest.mark.full
def test_an_s3_put_with_a_wrong_digest_leaves_the_old_object_intact(s3: Any, folder: Path, bucket: str) -> None:
    s3.put_object(Bucket=bucket, Key="k", Body=b"old")
    for name, size in {
        "ContentMD5": 16,
        "ChecksumCRC32": 4,
        "ChecksumCRC32C": 4,
        "ChecksumCRC64NVME": 8,
        "ChecksumSHA256": 32,
    }.items():
        with refused("BadDigest"):
            s3.put_object(Bucket=bucket, Key="k", Body=b"new", **{name: base64.b64encode(bytes(size)).decode()})
    assert (everything_in(folder), (folder / "k").read_bytes()) == (["k"], b"old")
    for name, check in {"ChecksumCRC32C": "e3069283", "ChecksumCRC64NVME": "ae8b14860a799888"}.items():
        s3.put_object(Bucket=bucket, Key="k", Body=b"123456789", **{name: base64.b64encode(bytes.fromhex(check)).decode()})


@pytest.mark.full
def test_conditional_writes_succeed_only_if_their_precondition_holds(s3: Any, folder: Path, bucket: str) -> None:
    with refused("NoSuchKey"):
        s3.put_object(Bucket=bucket, Key="d/k", Body=b"", IfMatch='"x"')
    assert everything_in(folder) == []
    upload = upload_parts(s3, bucket, "k", b"parts")
    (folder / "k").write_bytes(b"from a mount")
    etag = s3.head_object(Bucket=bucket, Key="k")["ETag"]
    for attempt in (
        lambda: s3.put_object(Bucket=bucket, Key="k", Body=b"", IfNoneMatch="*"),
        lambda: s3.put_object(Bucket=bucket, Key="k", Body=b"", IfMatch='"x"'),
        lambda: s3.complete_multipart_upload(**upload, IfNoneMatch="*"),
        lambda: s3.delete_object(Bucket=bucket, Key="k", IfMatch='"x"'),
    ):
        with refused("PreconditionFailed"):
            attempt()
    assert (folder / "k").read_bytes() == b"from a mount"
    s3.complete_multipart_upload(**upload, IfMatch=etag)
    assert (everything_in(folder), (folder / "k").read_bytes()) == (["k"], b"parts")


@pytest.mark.full
def test_two_gateways_lose_no_conditional_update(gateway: Gateway, secure: Gateway, folder: Path, bucket: str) -> None:
    def increment_repeatedly(s3: Any) -> int:
        successes = 0
        for _ in range(15):
            try:
                response = s3.get_object(Bucket=bucket, Key="k")
                value, condition = int(response["Body"].read()), {"IfMatch": response["ETag"]}
            except s3.exceptions.NoSuchKey:
                value, condition = 0, {"IfNoneMatch": "*"}
            try:
                s3.put_object(Bucket=bucket, Key="k", Body=str(value + 1), **condition)
                successes += 1
            except ClientError as error:
                if error.response["Error"]["Code"] != "PreconditionFailed":
                    raise
        return successes

    with ThreadPoolExecutor(4) as pool:
        total = sum(pool.map(increment_repeatedly, [endpoint.client() for endpoint in (gateway, secure) * 2]))
    assert int((folder / "k").read_text()) == total >= 15
    assert everything_in(folder) == ["k"]


def test_a_conditional_write_waits_for_a_lock_and_then_checks_its_condition(s3: Any, folder: Path, bucket: str) -> None:
    etag = s3.put_object(Bucket=bucket, Key="k", Body=b"old")["ETag"]
    with ThreadPoolExecutor(1) as pool:
        with (folder / "k").open("r+b") as file:
            fcntl.lockf(file, fcntl.LOCK_EX)
            writing = pool.submit(s3.put_object, Bucket=bucket, Key="k", Body=b"lost", IfMatch=etag)
            with pytest.raises(TimeoutError):
                writing.result(0.3)
            file.write(b"new")
        with refused("PreconditionFailed"):
            writing.result()


def test_only_implicitly_created_directories_are_removed_with_their_last_key(s3: Any, folder: Path, bucket: str) -> None:
    (folder / "spool").mkdir()
    for key in ("spool/k", "a/b/k", "put/", "put/k", "freed/", "freed/k"):
        s3.put_object(Bucket=bucket, Key=key)
    assert keys_of(s3, bucket) == ["a/b/k", "freed/", "freed/k", "put/", "put/k", "spool/k"]
    s3.delete_object(Bucket=bucket, Key="freed/")
    s3.delete_objects(
        Bucket=bucket, Delete={"Objects": [{"Key": f"{name}/k"} for name in ("spool", "a/b", "put", "freed", "no")]}
    )
    assert everything_in(folder) == ["put", "spool"]
    with refused("BucketNotEmpty"):
        s3.delete_bucket(Bucket=bucket)
    for key in keys_of(s3, bucket):
        s3.delete_object(Bucket=bucket, Key=key)
    s3.delete_bucket(Bucket=bucket)
    assert not folder.exists()
    s3.create_bucket(Bucket=bucket)
    assert bucket in [entry["Name"] for entry in s3.list_buckets()["Buckets"]]


def test_a_key_cannot_be_both_a_file_and_a_directory(s3: Any, bucket: str) -> None:
    s3.put_object(Bucket=bucket, Key="a/b")
    for key in ("a", "a/b/c", "a/b/"):
        with refused("KeyConflict"):
            s3.put_object(Bucket=bucket, Key=key)
        with refused("NoSuchKey"):
            read(s3, bucket, key)
        s3.delete_object(Bucket=bucket, Key=key)
    assert keys_of(s3, bucket) == ["a/b"]


@pytest.mark.budget(full_s=5)
def test_random_listings_match_a_sorted_list_of_all_keys(s3: Any, folder: Path, bucket: str, budget: Budget) -> None:
    for seed in budget.seeds():
        compare_listings(s3, folder, bucket, random.Random(seed))
        for path in list(folder.iterdir()):
            shutil.rmtree(path) if path.is_dir() else path.unlink()


def compare_listings(s3: Any, folder: Path, bucket: str, rng: random.Random) -> None:
    """Make a random tree, and check random listings of it. `-` and `.` sort before the slash, `0` after it."""
    names = ["a", "a-", "a.b", "a0", "b", "é"]
    for parts in itertools.product(*(rng.sample(names, count) for count in (2, 2, 4))):  # several pages with any seed
        folder.joinpath(*parts).mkdir(parents=True)
    for _ in range(60):
        path = folder.joinpath(*rng.choices(names, k=rng.randint(1, 3)))
        if not any(parent.is_file() for parent in path.parents) and not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.mkdir() if rng.random() < 0.4 else path.touch()
    paths = [entry for entry in folder.rglob("*") if entry.is_file() or not os.listdir(entry)]
    all_keys = sorted(str(entry.relative_to(folder)) + "/" * entry.is_dir() for entry in paths)
    assert len(all_keys) > 15
    for _ in range(60):
        prefix, after = (rng.choice(all_keys)[: rng.choice([0, 0, 1, 2, 3, 5, 9])] for _ in range(2))
        delimiter, size = rng.choice(["", "", "/", "/", "a", "/a", "."]), rng.choice([3, 7, 1000])
        cuts = [(key, key.find(delimiter, len(prefix)) if delimiter else -1) for key in all_keys if key.startswith(prefix)]
        rolled_up = (key if index < 0 else key[: index + len(delimiter)] for key, index in cuts)
        expected = sorted({key for key in rolled_up if key > after})
        listed = keys_of(s3, bucket, Prefix=prefix, Delimiter=delimiter, StartAfter=after, PaginationConfig={"PageSize": size})
        assert sorted(listed) == expected, (prefix, delimiter, after, size)
    pages = s3.get_paginator("list_objects").paginate(Bucket=bucket, PaginationConfig={"PageSize": 4})
    assert [entry["Key"] for page in pages for entry in page["Contents"]] == all_keys


def test_each_page_of_a_listing_reflects_the_current_directory(s3: Any, folder: Path, bucket: str) -> None:
    for name in "abd":
        (folder / name).touch()
    token = s3.list_objects_v2(Bucket=bucket, MaxKeys=1)["NextContinuationToken"]
    (folder / "b").rename(folder / "c")
    assert [entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket, ContinuationToken=token)["Contents"]] == ["c", "d"]


@pytest.mark.full
def test_a_listing_continues_past_a_full_page_of_hidden_names(s3: Any, folder: Path, bucket: str) -> None:
    for name in ("a", "empty"):
        (folder / name).mkdir()
        for number in range(20):
            (folder / name / os.fsdecode(b"-%d\xff" % number)).touch()
            (folder / name / f"-{number}").symlink_to("k")
    for name in ("a/k", "a.txt", "a0"):
        (folder / name).touch()
    assert keys_of(s3, bucket, PaginationConfig={"PageSize": 1}) == ["a.txt", "a/k", "a0", "empty/"]


def test_the_quota_of_a_directory_bounds_unfinished_uploads(s3: Any, keys: Keys, folder: Path, bucket: str) -> None:
    keys.cluster.keelfs("quota", "set", folder, "--bytes", "2MiB")
    upload = {"Bucket": bucket, "Key": "new/large"}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    for number in range(1, 4):
        s3.upload_part(**upload, PartNumber=number, Body=bytes(600 << 10))
    with refused("QuotaExceeded"):
        s3.upload_part(**upload, PartNumber=4, Body=bytes(600 << 10))
    s3.abort_multipart_upload(**upload)


@pytest.mark.parametrize("first_attempt", ["none", "condition", "quota"])
def test_a_completion_needs_room_for_one_more_part_and_can_be_repeated(
    s3: Any, keys: Keys, folder: Path, bucket: str, first_attempt: str
) -> None:
    bodies = [os.urandom(5 << 20) for _ in range(3)] + [b"end"]
    keys.cluster.keelfs("quota", "set", folder, "--bytes", "16MiB" if first_attempt == "quota" else "21MiB")
    s3.put_object(Bucket=bucket, Key="k", Body=b"old")
    upload = {"Bucket": bucket, "Key": "k"}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    etags = [s3.upload_part(**upload, PartNumber=number, Body=body)["ETag"] for number, body in enumerate(bodies, 1)]
    parts = {"Parts": [{"PartNumber": number, "ETag": etag} for number, etag in enumerate(etags, 1)]}
    if first_attempt != "none":
        with refused("QuotaExceeded" if first_attempt == "quota" else "PreconditionFailed"):
            s3.complete_multipart_upload(**upload, MultipartUpload=parts, IfNoneMatch="*")
        assert [part["Size"] for part in s3.list_parts(**upload)["Parts"]] == [*map(len, bodies)]
        keys.cluster.keelfs("quota", "set", folder, "--bytes", "21MiB")
    s3.complete_multipart_upload(**upload, MultipartUpload=parts)
    assert (folder / "k").read_bytes() == b"".join(bodies)


def test_a_completion_can_be_repeated_after_the_old_object_could_not_be_replaced(s3: Any, folder: Path, bucket: str) -> None:
    s3.put_object(Bucket=bucket, Key="k", Body=b"old")
    upload = {"Bucket": bucket, "Key": "k"}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    parts = {"Parts": [{"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=b"new")["ETag"]}]}
    subprocess.run(["chattr", "+i", folder / "k"], check=True)
    with refused("AccessDenied"):
        s3.complete_multipart_upload(**upload, MultipartUpload=parts)
    subprocess.run(["chattr", "-i", folder / "k"], check=True)
    s3.complete_multipart_upload(**upload, MultipartUpload=parts)
    assert (folder / "k").read_bytes() == b"new"


def test_parts_can_be_replaced_and_left_out_after_a_refused_completion(s3: Any, folder: Path, bucket: str) -> None:
    s3.put_object(Bucket=bucket, Key="k", Body=b"old")
    upload, bodies, parts = {"Bucket": bucket, "Key": "k"}, {}, {}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    for number in (1, 2, 3, 4, 2):
        if number in parts:
            with refused("PreconditionFailed"):
                s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [*parts.values()]}, IfNoneMatch="*")
        bodies[number] = os.urandom(5 << 20)
        parts[number] = {"PartNumber": number, "ETag": s3.upload_part(**upload, PartNumber=number, Body=bodies[number])["ETag"]}
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [parts[number] for number in (1, 2, 4)]})
    assert (folder / "k").read_bytes() == bodies[1] + bodies[2] + bodies[4]


def test_an_object_that_exceeds_the_quota_leaves_nothing_behind(s3: Any, keys: Keys, folder: Path, bucket: str) -> None:
    s3.put_object(Bucket=bucket, Key="k", Body=b"old")
    keys.cluster.keelfs("quota", "set", folder, "--bytes", "64KiB")
    for key in ("k", "new/directory/k"):
        with refused("QuotaExceeded"):
            s3.put_object(Bucket=bucket, Key=key, Body=bytes(100_000))
    assert (everything_in(folder), (folder / "k").read_bytes()) == (["k"], b"old")


@pytest.mark.full
def test_an_aborted_upload_frees_its_objects(s3: Any, keys: Keys, bucket: str) -> None:
    upload = upload_parts(s3, bucket, "k", os.urandom(77_777))
    assert keys.cluster.objects("*_77777")
    s3.abort_multipart_upload(Bucket=bucket, Key="k", UploadId=upload["UploadId"])
    with refused("NoSuchUpload"):
        s3.complete_multipart_upload(**upload)
    wait_for(lambda: not keys.cluster.objects("*_77777"), "the part's object to go", every_s=0.1)


def test_a_checksum_in_a_presigned_url_is_verified(s3: Any, gateway: Gateway, folder: Path, bucket: str) -> None:
    def send(method: str, body: bytes, query: dict[str, str]) -> tuple[int, bytes]:
        request = AWSRequest(method, f"{gateway.url}/{bucket}/k", params=query)
        S3SigV4QueryAuth(Credentials("team", SECRET), "s3", "us-east-1").add_auth(request)
        return gateway.send(method, str(request.url).removeprefix(gateway.url), {}, body)

    checksum = {"X-Amz-Checksum-Sha256": base64.b64encode(hashlib.sha256(b"data").digest()).decode()}
    assert b"BadDigest" in send("PUT", b"evil", checksum)[1]
    assert b"NotImplemented" in send("PUT", b"evil", {"X-Amz-Content-Sha256": hashlib.sha256(b"data").hexdigest()})[1]
    upload = upload_parts(s3, bucket, "k", b"evil")
    part = f"<Part><PartNumber>1</PartNumber><ETag>{upload['MultipartUpload']['Parts'][0]['ETag']}</ETag></Part>"
    parts = f"<CompleteMultipartUpload>{part}</CompleteMultipartUpload>".encode()
    assert b"BadDigest" in send("POST", parts, {"uploadId": upload["UploadId"], **checksum})[1]
    assert everything_in(folder) == []
    assert send("PUT", b"data", checksum)[0] == 200
    assert (folder / "k").read_bytes() == b"data"
