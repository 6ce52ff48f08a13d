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
from keelfs.gateway.s3.errors import S3Error, translated
from keelfs.gateway.s3.request import Reply, clamped, document, elements, nested, parsed, split, timestamp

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
    """The attributes, record and, if `opened`, file of a key. A directory has no GatewayFile."""
    file = await bucket.tree.open_path(bucket.names(key)) if opened and not key.endswith(b"/") else None
    if file is not None:
        call.stack.enter_context(file)
        return file.attr, await record_of(call.tree, file.attr), file
    found = await bucket.find(key)
    if found is not None and key.endswith(b"/"):
        own = await bucket.directory_record(found, is_empty=await call.tree.is_empty(found))
        if own is not None:
            return found, own, None
    elif found is not None and not opened:
        return found, await record_of(call.tree, found), None
    raise S3Error("NoSuchKey", "the key does not exist")


def _is_modified(headers: Mapping[str, str], prefix: str, attr: Attr, etag: str) -> bool:
    """Whether If-None-Match and If-Modified-Since hold. Raises S3Error unless If-Match and If-Unmodified-Since do."""

    def is_newer(name: str, default: bool) -> bool:
        date = parsedate(headers.get(prefix + name))
        return default if date is None else attr.fields.mtime_s > calendar.timegm(date)

    match, none_match = (headers.get(prefix + name) for name in _CONDITIONS)
    try:
        if is_newer("if-unmodified-since", False) if match is None else not matches(match, etag):
            raise S3Error("PreconditionFailed", "the object is not as the request's conditions demand")
        return is_newer("if-modified-since", True) if none_match is None else not matches(none_match, etag)
    except (ValueError, OverflowError) as error:
        raise S3Error("InvalidArgument", "a condition has an impossible date") from error


def _range(header: str, size: int) -> tuple[int, int] | None:
    """Start and stop. None: the whole object, as S3 answers to a header that it cannot use."""
    found = _RANGE.fullmatch(header)
    if found is None or not (found[1] or found[2]) or (found[1] and found[2] and int(found[1]) > int(found[2])):
        return None
    start = int(found[1]) if found[1] else max(0, size - int(found[2]))
    if start >= size:
        raise S3Error("InvalidRange", f"the object has {size} bytes")
    return start, min(size, int(found[2]) + 1) if found[1] and found[2] else size


def part_number_of(call: S3Call) -> int:
    number = call.request.number("partNumber", 0)
    if not 0 < number <= PARTS_MAX:
        raise S3Error("InvalidArgument", f"parts have the numbers 1 to {PARTS_MAX}")
    return number


def _part(parts: Parts, number: int) -> tuple[int, int]:
    """Start and stop. The parts of a complete object count from 1, whatever numbers they had in its upload."""
    start = passed = 0
    for size, count in parts:
        if number <= passed + count:
            return start + (number - passed - 1) * size, start + (number - passed) * size
        start, passed = start + count * size, passed + count
    raise S3Error("InvalidPartNumber", f"the last part of the object has the number {passed}")


async def head_object(call: S3Call) -> Reply:
    return await get_object(call)


async def get_object(call: S3Call) -> Reply:
    asked, number = call.request.headers, part_number_of(call) if "partNumber" in call.request.query else 0
    if number and "range" in asked:
        raise S3Error("InvalidRequest", "give either a Range or a partNumber")
    attr, found, file = await _object(call, await call.bucket(), call.key, opened=call.request.method == "GET")
    size = 0 if call.key.endswith(b"/") else attr.fields.size
    headers = {"etag": f'"{found.etag}"', "last-modified": formatdate(clamped(attr.fields.mtime_s), usegmt=True)}
    if not _is_modified(asked, "", attr, found.etag):
        return Reply(304, headers)
    is_same = asked.get("if-range", headers["etag"]) in headers.values()  # If-Range names the ETag or the date
    part = _range(asked.get("range", ""), size) if is_same else None
    if number:
        part = _part(found.parts or ((size, 1),), number)
        if found.parts:
            headers["x-amz-mp-parts-count"] = str(sum(count for _, count in found.parts))
    start, stop = part or (0, size)
    with_checksum = (part is None or (number and stop - start == size)) and f"{CHECKSUM}mode" in asked
    kind, packing = mimetypes.guess_type("/" + call.key.decode())
    headers |= {"accept-ranges": "bytes", "content-type": kind if kind and not packing else "application/octet-stream"}
    headers |= {name: value for name, value in found.headers.items() if with_checksum or not name.startswith(CHECKSUM)}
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


def kept_headers(call: S3Call) -> dict[str, str]:
    """The headers that are stored with an object. A presigned URL may have its metadata in the query."""
    query = {name.lower(): _header_value(value) for name, value in call.request.query.items() if name.lower().startswith(META)}
    kept = query | {name: value for name, value in call.request.headers.items() if name in STANDARD or name.startswith(META)}
    encodings = [one for one in kept.pop("content-encoding", "").split(",") if one.strip() not in ("", "aws-chunked")]
    if encodings:
        kept["content-encoding"] = ",".join(encodings).strip()
    if not all(map(is_value, kept.values())):
        raise S3Error("InvalidArgument", "a header cannot have control characters")
    if sum(len(name) + len(value) for name, value in kept.items()) > METADATA_MAX:
        raise S3Error("MetadataTooLarge", f"the headers of an object have at most {METADATA_MAX} bytes")
    return kept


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
        raise S3Error("NotImplemented", "a key that ends with a slash is a directory, and cannot be changed on a condition")


async def put_object(call: S3Call) -> Reply:
    bucket, asked = await call.bucket(), call.request.headers
    _refuse_conditions(asked, call.key)
    if _SOURCE in asked:
        return await _copy_object(call, bucket)
    headers = kept_headers(call)
    if call.key.endswith(b"/") and asked.get("x-amz-decoded-content-length", asked.get("content-length", "0")) == "0":
        await call.body.whole(0)
        await bucket.put_directory(call.key, headers)
        return Reply(headers={"etag": f'"{EMPTY_ETAG}"'})
    with await bucket.unnamed(call.key) as file:
        etag, checksums = await receive_into(call, file)
        made = await bucket.publish(file, call.key, ObjectRecord(etag, headers | checksums), bucket.condition(asked))
    return Reply(headers={"etag": f'"{made.etag}"', **checksums})


def _source_of(call: S3Call) -> tuple[bytes, bytes]:
    path, _, version = call.request.headers[_SOURCE].partition("?")
    if version not in ("", "versionId=null"):
        raise S3Error("NoSuchVersion", "objects have no versions")
    return split(unquote_to_bytes(path.encode("latin-1")))


async def copy_source(call: S3Call) -> tuple[ObjectRecord, GatewayFile | None, Origin]:
    name, key = _source_of(call)
    attr, found, file = await _object(call, bucket := await call.bucket(name), key, opened=True)
    if not _is_modified(call.request.headers, f"{_SOURCE}-", attr, found.etag):
        raise S3Error("PreconditionFailed", "the source is not as the request's conditions demand")
    origin = await call.tree.origin(bucket.names(key), attr, (await call.bucket()).names(call.key))
    is_directory_copy = file is None and call.key.endswith(b"/")
    return found, file, origin if is_directory_copy else origin._replace(inherits=True)  # as in S3, ACLs are not copied


async def _copy_object(call: S3Call, bucket: Bucket) -> Reply:
    """Copy an object. The copy shares the source's blocks."""
    made, source, origin = await copy_source(call)
    if call.request.headers.get("x-amz-metadata-directive") == "REPLACE":
        checksums = {name: value for name, value in made.headers.items() if name.startswith(CHECKSUM)}
        made = replace(made, headers=kept_headers(call) | checksums)
    elif _source_of(call) == (call.bucket_name, call.key):
        raise S3Error("InvalidRequest", "a copy of an object to itself must replace its metadata")
    if call.key.endswith(b"/") and (source is None or not source.size):
        await bucket.put_directory(call.key, made.headers, origin)
    else:
        with await bucket.unnamed(call.key) as file:
            if source is not None:
                file.origins.append(origin)
                await file.append_from(source, 0, source.size)
            made = await bucket.publish(file, call.key, replace(made, upload=""), bucket.condition(call.request.headers))
    return document("CopyObjectResult", [elements(LastModified=timestamp(call.now_s), ETag=f'"{made.etag}"')])


# deleting


async def delete_object(call: S3Call) -> Reply:
    bucket = await call.bucket()
    _refuse_conditions(call.request.headers, call.key)
    await bucket.delete(call.key, bucket.condition(call.request.headers))
    return Reply(204)


async def delete_objects(call: S3Call) -> Reply:
    bucket = await call.bucket()
    asked = parsed(await call.body.whole(XML_MAX))
    objects = asked.findall("{*}Object")
    if not 0 < len(objects) <= DELETES_MAX:
        raise S3Error("MalformedXML", f"one request deletes 1 to {DELETES_MAX} objects")
    is_quiet, turns = asked.findtext("{*}Quiet") == "true", asyncio.Semaphore(_DELETES_AT_ONCE)

    async def delete(one: Element) -> str:
        key = one.findtext("{*}Key", "")
        try:
            async with turns:
                await _delete_listed(bucket, key.encode(), one)
        except (FsError, S3Error) as error:
            return nested("Error", elements(Key=key, Code=translated(error).code, Message=translated(error)))
        return "" if is_quiet else nested("Deleted", elements(Key=key, VersionId=one.findtext("{*}VersionId")))

    return document("DeleteResult", await asyncio.gather(*map(delete, objects)))


async def _delete_listed(bucket: Bucket, key: bytes, one: Element) -> None:
    if one.findtext("{*}VersionId", "null") != "null":
        raise S3Error("NoSuchVersion", "objects have no versions")
    if one.find("{*}Size") is not None or one.find("{*}LastModifiedTime") is not None:
        raise S3Error("NotImplemented", "the only condition of a delete is the ETag")
    etag = one.findtext("{*}ETag")
    conditions = {} if etag is None else {"if-match": etag}
    _refuse_conditions(conditions, key)
    _, checked = split(b"//" + key)  # as the key of a path, with an empty bucket
    await bucket.delete(checked, bucket.condition(conditions))
