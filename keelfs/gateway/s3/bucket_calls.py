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
    found = {call.access.bucket.encode(): top} if call.access.bucket else await call.tree.members(top, BUCKETS_MAX, files=False)
    buckets = (
        nested("Bucket", elements(Name=name, CreationDate=timestamp(attr.fields.btime_ns / 1e9)))
        for name, attr in sorted(found.items())
        if name.startswith(call.request.query.get("prefix", "").encode())
    )
    return document("ListAllMyBucketsResult", [call.owner(), nested("Buckets", *buckets)])


async def create_bucket(call: S3Call) -> Reply:
    """Create a bucket. As in us-east-1, it is no error if it exists."""
    await call.body.whole(_CONFIGURATION_MAX)
    if call.access.bucket and call.bucket_name != call.access.bucket.encode():
        raise S3Error("AccessDenied", f"this access key has only the bucket {call.access.bucket}")
    if not call.access.bucket and await call.tree.find((call.bucket_name,)) is None:
        if not _BUCKET.fullmatch(call.bucket_name):
            raise S3Error("InvalidBucketName", "a bucket's name has 3 to 63 small letters, digits, dots and dashes")
        with ignoring(errno.EEXIST):
            await call.tree.make_directory(await _top(call), call.bucket_name)
    await call.bucket()
    return Reply(headers={"location": f"/{quote(call.bucket_name)}"})


async def delete_bucket(call: S3Call) -> Reply:
    if not (bucket := await call.bucket()).top:
        raise S3Error("AccessDenied", "the bucket is the directory of this access key")
    parent, directory = await _top(call), await bucket.directory()
    await call.tree.require_plain(parent, call.bucket_name, directory)
    await call.tree.remove_directory(parent, bucket.top, directory)
    for upload in call.uploads.of_bucket(call.bucket_name):
        async with upload.turn:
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
    more = elements(Marker=shown(call, marker), NextMarker=shown(call, page.last) if page.is_truncated else None)
    return _result("ListBucketResult", call, page, more, "Contents", call.owner())


async def _list_objects_v2(call: S3Call) -> Reply:
    query = call.request.query
    token, start = query.get("continuation-token"), query.get("start-after")
    try:
        last = base64.urlsafe_b64decode(token).decode() if token else start or ""
    except ValueError as error:
        raise S3Error("InvalidArgument", "the continuation token is not from this gateway") from error
    page = await _page(call, last.encode())
    more = elements(
        KeyCount=len(page.objects) + len(page.prefixes),
        ContinuationToken=token,
        NextContinuationToken=base64.urlsafe_b64encode(page.last) if page.is_truncated else None,
        StartAfter=None if start is None else shown(call, start.encode()),
    )
    return _result("ListBucketResult", call, page, more, "Contents", call.owner() if query.get("fetch-owner") == "true" else "")


async def list_versions(call: S3Call) -> Reply:
    """List the objects as in a bucket without versioning: each has one version, "null"."""
    marker = call.request.query.get("key-marker", "").encode()
    page = await _page(call, marker)
    more = elements(KeyMarker=shown(call, marker), VersionIdMarker="")
    if page.is_truncated:
        more += elements(NextKeyMarker=shown(call, page.last), NextVersionIdMarker="null")
    return _result("ListVersionsResult", call, page, more, "Version", elements(VersionId="null", IsLatest=True) + call.owner())


def shown(call: S3Call, key: bytes) -> str:
    """A key as a listing shows it. XML cannot hold every key, so most clients ask for URL encoding."""
    return quote(key) if "encoding-type" in call.request.query else key.decode()


async def _page(call: S3Call, last: bytes) -> KeyPage:
    query = call.request.query
    most = min(call.request.number("max-keys", PAGE_MAX), PAGE_MAX)
    prefix, delimiter = query.get("prefix", "").encode(), query.get("delimiter", "").encode()
    page = KeyPage(await call.bucket(), prefix, delimiter, last, most)
    await page.fill()
    return page


def _result(name: str, call: S3Call, page: KeyPage, more: str, element: str, of_each: str) -> Reply:
    head = elements(
        Name=call.bucket_name,
        Prefix=shown(call, page.prefix),
        Delimiter=shown(call, page.delimiter) or None,
        MaxKeys=page.most,
        EncodingType="url" if "encoding-type" in call.request.query else None,
        IsTruncated=page.is_truncated,
    )
    of_each += elements(StorageClass="STANDARD")
    objects = (
        f"<{element}>{elements(Key=shown(call, one.key))}<LastModified>{timestamp(one.mtime_s)}</LastModified>"
        f'<ETag>"{one.etag}"</ETag><Size>{one.size}</Size>{of_each}</{element}>'
        for one in page.objects
    )
    prefixes = (nested("CommonPrefixes", elements(Prefix=shown(call, one))) for one in page.prefixes)
    return document(name, [head, more, *objects, *prefixes])
