"""The requests that read, write, copy and delete objects."""

from __future__ import annotations

import asyncio
import calendar
import mimetypes
import re
from dataclasses import replace
from email.utils import formatdate, parsedate
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote_to_bytes

from keelfs.base.errors import FsError
from keelfs.gateway.record import CHECKSUM, META, PARTS_MAX, STANDARD, ObjectRecord, Parts, is_value, matches, record_of
from keelfs.gateway.s3.bucket import EMPTY_ETAG
from keelfs.gateway.s3.errors import S3Error, to_s3_error
from keelfs.gateway.s3.request import Reply, clamp_time, document, elements, nested, parse_xml, split, timestamp

if TYPE_CHECKING:
    from collections.abc import Mapping
    from xml.etree.ElementTree import Element

    from keelfs.api.protection import Origin
    from keelfs.client.attr import Attr
    from keelfs.gateway.s3.bucket import Bucket
    from keelfs.gateway.s3.call import S3Call
    from keelfs.gateway.tree import GatewayFile

BODY_MAX: Final = 5 << 30
XML_MAX: Final = 4 << 20
METADATA_MAX: Final = 8 << 10
DELETES_MAX: Final = 1000
_DELETES_AT_ONCE: Final = 32
_RANGE: Final = re.compile(r"bytes=([0-9]{0,19})-([0-9]{0,19})")
_SOURCE: Final = "x-amz-copy-source"
_CONDITIONS: Final = ("if-match", "if-none-match")


# reading


async def _object(call: S3Call, bucket: Bucket, key: bytes, *, opened: bool) -> tuple[Attr, ObjectRecord, GatewayFile | None]:
    """Return a key's attributes, its record and, if `opened` is set, its open file. The file is None for a directory."""
    file = await bucket.tree.open_path(bucket.names(key)) if opened and not key.endswith(b"/") else None
    if file is not None:
        call.stack.enter_context(file)
        return file.attr, await record_of(call.tree, file.attr), file
    attr = await bucket.find(key)
    if attr is not None and key.endswith(b"/"):
        directory_record = await bucket.directory_record(attr, is_empty=await call.tree.is_empty(attr))
        if directory_record is not None:
            return attr, directory_record, None
    elif attr is not None and not opened:
        return attr, await record_of(call.tree, attr), None
    raise S3Error("NoSuchKey", "the key does not exist")


def _is_modified(headers: Mapping[str, str], prefix: str, attr: Attr, etag: str) -> bool:
    """Evaluate a request's conditional headers, whose names start with `prefix`.

    Returns whether If-None-Match, or else If-Modified-Since, holds. Raises S3Error if If-Match, or else If-Unmodified-Since,
    fails.
    """

    def is_newer(name: str, default: bool) -> bool:
        date = parsedate(headers.get(prefix + name))
        return default if date is None else attr.fields.mtime_s > calendar.timegm(date)

    match, none_match = (headers.get(prefix + name) for name in _CONDITIONS)
    try:
        if is_newer("if-unmodified-since", False) if match is None else not matches(match, etag):
            raise S3Error("PreconditionFailed", "the object does not satisfy the request's conditions")
        return is_newer("if-modified-since", True) if none_match is None else not matches(none_match, etag)
    except (ValueError, OverflowError) as error:
        raise S3Error("InvalidArgument", "a condition has an impossible date") from error


def _range(header: str, size: int) -> tuple[int, int] | None:
    """Parse a Range header into (start, stop). Returns None for a malformed header, for which S3 sends the whole object."""
    match = _RANGE.fullmatch(header)
    if match is None or not (match[1] or match[2]) or (match[1] and match[2] and int(match[1]) > int(match[2])):
        return None
    start = int(match[1]) if match[1] else max(0, size - int(match[2]))
    if start >= size:
        raise S3Error("InvalidRange", f"the object has {size} bytes")
    return start, min(size, int(match[2]) + 1) if match[1] and match[2] else size


def part_number_of(call: S3Call) -> int:
    number = call.request.number("partNumber", 0)
    if not 0 < number <= PARTS_MAX:
        raise S3Error("InvalidArgument", f"partNumber must be from 1 to {PARTS_MAX}")
    return number


def _part(parts: Parts, number: int) -> tuple[int, int]:
    """Return the (start, stop) offsets of a part. Parts are numbered from 1, whatever their numbers were in the upload."""
    start = parts_before = 0
    for size, count in parts:
        if number <= parts_before + count:
            return start + (number - parts_before - 1) * size, start + (number - parts_before) * size
        start, parts_before = start + count * size, parts_before + count
    raise S3Error("InvalidPartNumber", f"the last part of the object has the number {parts_before}")


async def head_object(call: S3Call) -> Reply:
    return await get_object(call)


async def get_object(call: S3Call) -> Reply:
    request_headers = call.request.headers
    number = part_number_of(call) if "partNumber" in call.request.query else 0
    if number and "range" in request_headers:
        raise S3Error("InvalidRequest", "give either a Range or a partNumber")
    attr, object_record, file = await _object(call, await call.bucket(), call.key, opened=call.request.method == "GET")
    size = 0 if call.key.endswith(b"/") else attr.fields.size
    headers = {"etag": f'"{object_record.etag}"', "last-modified": formatdate(clamp_time(attr.fields.mtime_s), usegmt=True)}
    if not _is_modified(request_headers, "", attr, object_record.etag):
        return Reply(304, headers)
    is_same = request_headers.get("if-range", headers["etag"]) in headers.values()  # If-Range names the ETag or the date
    part = _range(request_headers.get("range", ""), size) if is_same else None
    if number:
        part = _part(object_record.parts or ((size, 1),), number)
        if object_record.parts:
            headers["x-amz-mp-parts-count"] = str(sum(count for _, count in object_record.parts))
    start, stop = part or (0, size)
    with_checksum = (part is None or (number and stop - start == size)) and f"{CHECKSUM}mode" in request_headers
    content_type, encoding = mimetypes.guess_type("/" + call.key.decode())
    headers |= {
        "accept-ranges": "bytes",
        "content-type": content_type if content_type and not encoding else "application/octet-stream",
    }
    headers |= {name: value for name, value in object_record.headers.items() if with_checksum or not name.startswith(CHECKSUM)}
    for name in STANDARD:
        if f"response-{name}" in call.request.query:
            headers[name] = _header_value(call.request.query[f"response-{name}"])
    headers["content-length"] = str(stop - start)
    if is_partial := part is not None and size > 0:
        headers["content-range"] = f"bytes {start}-{stop - 1}/{size}" if start < stop else f"bytes */{size}"
    return Reply(206 if is_partial else 200, headers, stream=None if file is None else file.pieces(start, stop))


def _header_value(parameter: str) -> str:
    value = parameter.strip().encode().decode("latin-1")
    if not is_value(value):
        raise S3Error("InvalidArgument", "a header cannot have control characters")
    return value


async def get_tagging(call: S3Call) -> Reply:
    """Answer with no tags. Objects have none, but the AWS command line asks for them before it copies."""
    await _object(call, await call.bucket(), call.key, opened=False)
    return document("Tagging", [nested("TagSet")])


# writing


def stored_headers(call: S3Call) -> dict[str, str]:
    """The headers that are stored with an object. A presigned URL may have its metadata in the query."""
    query = {name.lower(): _header_value(value) for name, value in call.request.query.items() if name.lower().startswith(META)}
    headers = query | {name: value for name, value in call.request.headers.items() if name in STANDARD or name.startswith(META)}
    encodings = [
        encoding for encoding in headers.pop("content-encoding", "").split(",") if encoding.strip() not in ("", "aws-chunked")
    ]
    if encodings:
        headers["content-encoding"] = ",".join(encodings).strip()
    if not all(map(is_value, headers.values())):
        raise S3Error("InvalidArgument", "a header cannot have control characters")
    if sum(len(name) + len(value) for name, value in headers.items()) > METADATA_MAX:
        raise S3Error("MetadataTooLarge", f"the headers of an object have at most {METADATA_MAX} bytes")
    return headers


async def receive_into(call: S3Call, file: GatewayFile) -> tuple[str, dict[str, str]]:
    """Append the request's body to a file. Returns the MD5 and the checksums."""
    if not {"content-length", "transfer-encoding"} & call.request.headers.keys():
        raise S3Error("MissingContentLength", "the request needs a Content-Length")
    digests = call.body.digests()
    async for piece in call.body.pieces(digests, BODY_MAX):
        await file.append(piece)
    return digests.md5.hexdigest(), digests.checksums


def _refuse_conditions(headers: Mapping[str, str], key: bytes) -> None:
    if key.endswith(b"/") and any(name in headers for name in _CONDITIONS):
        raise S3Error("NotImplemented", "a key that ends with a slash is a directory, and cannot be changed conditionally")


async def put_object(call: S3Call) -> Reply:
    bucket, request_headers = await call.bucket(), call.request.headers
    _refuse_conditions(request_headers, call.key)
    if _SOURCE in request_headers:
        return await _copy_object(call, bucket)
    headers = stored_headers(call)
    if (
        call.key.endswith(b"/")
        and request_headers.get("x-amz-decoded-content-length", request_headers.get("content-length", "0")) == "0"
    ):
        await call.body.read_all(0)
        await bucket.put_directory(call.key, headers)
        return Reply(headers={"etag": f'"{EMPTY_ETAG}"'})
    with await bucket.create_unnamed(call.key) as file:
        etag, checksums = await receive_into(call, file)
        object_record = await bucket.publish(
            file, call.key, ObjectRecord(etag, headers | checksums), bucket.condition(request_headers)
        )
    return Reply(headers={"etag": f'"{object_record.etag}"', **checksums})


def _source_of(call: S3Call) -> tuple[bytes, bytes]:
    path, _, version = call.request.headers[_SOURCE].partition("?")
    if version not in ("", "versionId=null"):
        raise S3Error("NoSuchVersion", "objects have no versions")
    return split(unquote_to_bytes(path.encode("latin-1")))


async def copy_source(call: S3Call) -> tuple[ObjectRecord, GatewayFile | None, Origin]:
    name, key = _source_of(call)
    attr, source_record, file = await _object(call, bucket := await call.bucket(name), key, opened=True)
    if not _is_modified(call.request.headers, f"{_SOURCE}-", attr, source_record.etag):
        raise S3Error("PreconditionFailed", "the source does not satisfy the request's conditions")
    origin = await call.tree.origin(bucket.names(key), attr, (await call.bucket()).names(call.key))
    is_directory_copy = file is None and call.key.endswith(b"/")
    return source_record, file, origin if is_directory_copy else origin._replace(inherits=True)  # as in S3, ACLs are not copied


async def _copy_object(call: S3Call, bucket: Bucket) -> Reply:
    """Copy an object. The copy shares the source's blocks."""
    object_record, source, origin = await copy_source(call)
    if call.request.headers.get("x-amz-metadata-directive") == "REPLACE":
        checksums = {name: value for name, value in object_record.headers.items() if name.startswith(CHECKSUM)}
        object_record = replace(object_record, headers=stored_headers(call) | checksums)
    elif _source_of(call) == (call.bucket_name, call.key):
        raise S3Error("InvalidRequest", "a copy of an object to itself must replace its metadata")
    if call.key.endswith(b"/") and (source is None or not source.size):
        await bucket.put_directory(call.key, object_record.headers, origin)
    else:
        with await bucket.create_unnamed(call.key) as file:
            if source is not None:
                file.origins.append(origin)
                await file.append_from(source, 0, source.size)
            object_record = await bucket.publish(
                file, call.key, replace(object_record, upload=""), bucket.condition(call.request.headers)
            )
    return document("CopyObjectResult", [elements(LastModified=timestamp(call.now_s), ETag=f'"{object_record.etag}"')])


# deleting


async def delete_object(call: S3Call) -> Reply:
    bucket = await call.bucket()
    _refuse_conditions(call.request.headers, call.key)
    await bucket.delete(call.key, bucket.condition(call.request.headers))
    return Reply(204)


async def delete_objects(call: S3Call) -> Reply:
    bucket = await call.bucket()
    root = parse_xml(await call.body.read_all(XML_MAX))
    objects = root.findall("{*}Object")
    if not 0 < len(objects) <= DELETES_MAX:
        raise S3Error("MalformedXML", f"one request deletes 1 to {DELETES_MAX} objects")
    is_quiet, slots = root.findtext("{*}Quiet") == "true", asyncio.Semaphore(_DELETES_AT_ONCE)

    async def delete(element: Element) -> str:
        key = element.findtext("{*}Key", "")
        try:
            async with slots:
                await _delete_listed(bucket, key.encode(), element)
        except (FsError, S3Error) as error:
            return nested("Error", elements(Key=key, Code=to_s3_error(error).code, Message=to_s3_error(error)))
        return "" if is_quiet else nested("Deleted", elements(Key=key, VersionId=element.findtext("{*}VersionId")))

    return document("DeleteResult", await asyncio.gather(*map(delete, objects)))


async def _delete_listed(bucket: Bucket, key: bytes, element: Element) -> None:
    if element.findtext("{*}VersionId", "null") != "null":
        raise S3Error("NoSuchVersion", "objects have no versions")
    if element.find("{*}Size") is not None or element.find("{*}LastModifiedTime") is not None:
        raise S3Error("NotImplemented", "the only condition of a delete is the ETag")
    etag = element.findtext("{*}ETag")
    conditions = {} if etag is None else {"if-match": etag}
    _refuse_conditions(conditions, key)
    _, checked = split(b"//" + key)  # validate it like the key in a path
    await bucket.delete(checked, bucket.condition(conditions))
