"""Lists the objects of a bucket. obstore cannot: it lists only whole folders, and fails at keys such as `a//b`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import datetime
from typing import Final, NamedTuple
from urllib.parse import unquote, unquote_plus
from xml.etree import ElementTree

from keelfs.objects.cloud import faults
from keelfs.objects.cloud.account import BucketRequest
from keelfs.objects.cloud.connection import BucketConnection
from keelfs.objects.cloud.http import HttpResponse, date_of
from keelfs.objects.object_store import ObjectStoreError

_PAGE_BYTES_MAX: Final = 64 << 20


class ListedObject(NamedTuple):
    key: str  # in the bucket
    size: int
    modified_s: float  # 0 if the store does not tell it
    etag: str
    storage_class: str


class _Page(NamedTuple):
    objects: list[ListedObject]
    following: str | None  # None at the end; empty if the store has cut off the listing without a position


class _Dialect(NamedTuple):
    query: dict[str, str]
    position: str  # the parameter that continues a listing
    root: str
    parse: Callable[[ElementTree.Element], _Page]


def pages(connection: BucketConnection, prefix: str, doing: str, after: str = "") -> Iterator[list[ListedObject]]:
    """The objects whose keys start with `prefix`, in key order. Raises ObjectStoreError instead of ending early.
    The store may leave out the keys up to `after`; Azure does not."""
    dialect, position = _DIALECTS[connection.bucket.scheme], ""
    start = {"start-after": after} if after and dialect is _S3 else {}

    def page() -> _Page:
        query = dialect.query | {"prefix": prefix} | ({dialect.position: position} if position else start)
        answer = connection.send(BucketRequest("GET", query=query), doing, most=_PAGE_BYTES_MAX)
        try:
            return dialect.parse(document(answer, dialect.root, doing))
        except ValueError as error:
            raise ObjectStoreError(f"cannot {doing}: the answer is damaged", transient=True) from error

    while True:
        objects, following = connection.retried(page)
        yield objects
        if following is None:
            return
        if following in ("", position):
            raise ObjectStoreError("the store cut off a listing and gave no position to continue from", transient=False)
        position = following


def document(answer: HttpResponse, root: str, doing: str, key: str | None = None) -> ElementTree.Element:
    """The XML of an answer, without its namespaces. Raises ObjectStoreError: S3 can report an error with the status 200."""
    try:
        found = ElementTree.fromstring(bytes(answer.body).lstrip())
    except (ElementTree.ParseError, ValueError, LookupError) as error:
        raise ObjectStoreError(f"cannot {doing}: the answer is damaged, or not that of a store", transient=True) from error
    for element in found.iter():
        element.tag = element.tag.rpartition("}")[2]
    if found.tag == "Error":
        raise faults.refusal(answer, doing, key)
    if found.tag != root:
        raise ObjectStoreError(f"cannot {doing}: the answer is not that of a store; check the endpoint", transient=False)
    return found


def _of_s3(root: ElementTree.Element) -> _Page:
    decode: Callable[[str], str] = unquote_plus if root.findtext("EncodingType") == "url" else str
    objects = [
        ListedObject(
            decode(one.findtext("Key", "")),
            int(one.findtext("Size", "")),
            datetime.fromisoformat(one.findtext("LastModified", "1970-01-01T00:00Z")).timestamp(),
            one.findtext("ETag", ""),
            one.findtext("StorageClass", "STANDARD"),
        )
        for one in root.iterfind("Contents")
    ]
    is_cut = root.findtext("IsTruncated", "false").lower() != "false"
    return _Page(objects, root.findtext("NextContinuationToken", "") if is_cut else None)


def _of_azure(root: ElementTree.Element) -> _Page:
    objects = [
        ListedObject(
            unquote(one.findtext("Name[@Encoded='true']", "")) or one.findtext("Name", ""),
            int(one.findtext("Properties/Content-Length", "")),
            date_of(one.findtext("Properties/Last-Modified", "")),
            one.findtext("Properties/Etag", ""),
            one.findtext("Properties/AccessTier", "Hot"),
        )
        for one in root.iterfind("Blobs/Blob")
        if one.findtext("Properties/ResourceType") != "directory"  # of an account with a hierarchical namespace
    ]
    return _Page(objects, root.findtext("NextMarker") or None)


_S3: Final = _Dialect({"list-type": "2", "encoding-type": "url"}, "continuation-token", "ListBucketResult", _of_s3)
_AZURE: Final = _Dialect(
    {"restype": "container", "comp": "list", "maxresults": "1000"}, "marker", "EnumerationResults", _of_azure
)
_DIALECTS: Final = {"s3": _S3, "gs": _S3, "az": _AZURE}
