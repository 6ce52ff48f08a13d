"""The requests about buckets, and the listings."""

from __future__ import annotations

import base64
import errno
import re
from typing import Final
from urllib.parse import quote

from keelfs.base.errors import ignoring
from keelfs.client.attr import Attr
from keelfs.gateway.s3.call import S3Call
from keelfs.gateway.s3.errors import S3Error
from keelfs.gateway.s3.listing import KeyPage
from keelfs.gateway.s3.request import Reply, document, elements, nested, timestamp

PAGE_MAX: Final = 1000
BUCKETS_MAX: Final = 1_000_000
_CONFIGURATION_MAX: Final = 64 << 10
_BUCKET: Final = re.compile(rb"(?![0-9]+(\.[0-9]+){3}$)(?!.*(\.\.|\.-|-\.))[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]")


async def _top(call: S3Call) -> Attr:
    top = await call.tree.find(())
    assert top is not None
    return top


async def list_buckets(call: S3Call) -> Reply:
    top = await _top(call)
    directories = (
        {call.access.bucket.encode(): top} if call.access.bucket else await call.tree.members(top, BUCKETS_MAX, files=False)
    )
    buckets = (
        nested("Bucket", elements(Name=name, CreationDate=timestamp(attr.fields.btime_ns / 1e9)))
        for name, attr in sorted(directories.items())
        if name.startswith(call.request.query.get("prefix", "").encode())
    )
    return document("ListAllMyBucketsResult", [call.owner(), nested("Buckets", *buckets)])


async def create_bucket(call: S3Call) -> Reply:
    """Create a bucket. As in us-east-1, this succeeds if the bucket already exists."""
    await call.body.read_all(_CONFIGURATION_MAX)
    if call.access.bucket and call.bucket_name != call.access.bucket.encode():
        raise S3Error("AccessDenied", f"this access key has only the bucket {call.access.bucket}")
    if not call.access.bucket and await call.tree.find((call.bucket_name,)) is None:
        if not _BUCKET.fullmatch(call.bucket_name):
            raise S3Error("InvalidBucketName", "a bucket's name has 3 to 63 lowercase letters, digits, dots and dashes")
        with ignoring(errno.EEXIST):
            await call.tree.make_directory(await _top(call), call.bucket_name)
    await call.bucket()
    return Reply(headers={"location": f"/{quote(call.bucket_name)}"})


async def delete_bucket(call: S3Call) -> Reply:
    if not (bucket := await call.bucket()).top:
        raise S3Error("AccessDenied", "the bucket is the directory of this access key")
    parent, directory = await _top(call), await bucket.directory()
    await call.tree.require_unprotected(parent, call.bucket_name, directory)
    await call.tree.remove_directory(parent, bucket.top, directory)
    for upload in call.uploads.of_bucket(call.bucket_name):
        async with upload.lock:
            call.uploads.end(upload)
    return Reply(204)


async def head_bucket(call: S3Call) -> Reply:
    await call.bucket()
    return Reply(headers={"x-amz-bucket-region": "us-east-1"})


async def get_location(call: S3Call) -> Reply:
    await call.bucket()
    return document("LocationConstraint", [])


async def get_versioning(call: S3Call) -> Reply:
    await call.bucket()
    return document("VersioningConfiguration", [])


async def list_objects(call: S3Call) -> Reply:
    query = call.request.query
    if query.get("list-type") == "2":
        return await _list_objects_v2(call)
    marker = query.get("marker", "").encode()
    page = await _page(call, marker)
    paging = elements(Marker=display_key(call, marker), NextMarker=display_key(call, page.last) if page.is_truncated else None)
    return _result("ListBucketResult", call, page, paging, "Contents", call.owner())


async def _list_objects_v2(call: S3Call) -> Reply:
    query = call.request.query
    token, start = query.get("continuation-token"), query.get("start-after")
    try:
        last = base64.urlsafe_b64decode(token).decode() if token else start or ""
    except ValueError as error:
        raise S3Error("InvalidArgument", "the continuation token is not from this gateway") from error
    page = await _page(call, last.encode())
    paging = elements(
        KeyCount=len(page.objects) + len(page.prefixes),
        ContinuationToken=token,
        NextContinuationToken=base64.urlsafe_b64encode(page.last) if page.is_truncated else None,
        StartAfter=None if start is None else display_key(call, start.encode()),
    )
    return _result(
        "ListBucketResult", call, page, paging, "Contents", call.owner() if query.get("fetch-owner") == "true" else ""
    )


async def list_versions(call: S3Call) -> Reply:
    """List the objects as in a bucket without versioning: each has one version, "null"."""
    marker = call.request.query.get("key-marker", "").encode()
    page = await _page(call, marker)
    paging = elements(KeyMarker=display_key(call, marker), VersionIdMarker="")
    if page.is_truncated:
        paging += elements(NextKeyMarker=display_key(call, page.last), NextVersionIdMarker="null")
    return _result(
        "ListVersionsResult", call, page, paging, "Version", elements(VersionId="null", IsLatest=True) + call.owner()
    )


def display_key(call: S3Call, key: bytes) -> str:
    """A key as a listing shows it. XML cannot hold every key, so most clients ask for URL encoding."""
    return quote(key) if "encoding-type" in call.request.query else key.decode()


async def _page(call: S3Call, last: bytes) -> KeyPage:
    query = call.request.query
    max_keys = min(call.request.number("max-keys", PAGE_MAX), PAGE_MAX)
    prefix, delimiter = query.get("prefix", "").encode(), query.get("delimiter", "").encode()
    page = KeyPage(await call.bucket(), prefix, delimiter, last, max_keys)
    await page.fill()
    return page


def _result(name: str, call: S3Call, page: KeyPage, paging: str, element: str, object_suffix: str) -> Reply:
    head = elements(
        Name=call.bucket_name,
        Prefix=display_key(call, page.prefix),
        Delimiter=display_key(call, page.delimiter) or None,
        MaxKeys=page.max_keys,
        EncodingType="url" if "encoding-type" in call.request.query else None,
        IsTruncated=page.is_truncated,
    )
    object_suffix += elements(StorageClass="STANDARD")
    objects = (
        f"<{element}>{elements(Key=display_key(call, entry.key))}<LastModified>{timestamp(entry.mtime_s)}</LastModified>"
        f'<ETag>"{entry.etag}"</ETag><Size>{entry.size}</Size>{object_suffix}</{element}>'
        for entry in page.objects
    )
    prefixes = (nested("CommonPrefixes", elements(Prefix=display_key(call, prefix))) for prefix in page.prefixes)
    return document(name, [head, paging, *objects, *prefixes])
