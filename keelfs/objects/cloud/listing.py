"""Lists the objects of a bucket.

obstore is not used for this, because it lists only whole folders, and fails at keys such as `a//b`.
"""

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
    key: str  # includes the URL's prefix
    size: int
    modified_s: float  # 0 if the store does not report it
    etag: str
    storage_class: str


class _Page(NamedTuple):
    objects: list[ListedObject]
    next_position: str | None  # None at the end; empty if the store has cut off the listing without a position


class _Dialect(NamedTuple):
    query: dict[str, str]
    position: str  # the parameter that continues a listing
    root: str
    parse: Callable[[ElementTree.Element], _Page]


def pages(connection: BucketConnection, prefix: str, action: str, after: str = "") -> Iterator[list[ListedObject]]:
    """Yield pages of the objects whose keys start with `prefix`, in key order.

    `after` is a hint that keys up to it may be skipped; Azure ignores it. Raises ObjectStoreError if the listing is incomplete.
    """
    dialect, position = _DIALECTS[connection.bucket.scheme], ""
    start = {"start-after": after} if after and dialect is _S3 else {}

    def page() -> _Page:
        query = dialect.query | {"prefix": prefix} | ({dialect.position: position} if position else start)
        response = connection.send(BucketRequest("GET", query=query), action, max_bytes=_PAGE_BYTES_MAX)
        try:
            return dialect.parse(document(response, dialect.root, action))
        except ValueError as error:
            raise ObjectStoreError(f"cannot {action}: the answer is damaged", transient=True) from error

    while True:
        objects, next_position = connection.retried(page)
        yield objects
        if next_position is None:
            return
        if next_position in ("", position):
            raise ObjectStoreError("the store cut off a listing and gave no position to continue from", transient=False)
        position = next_position


def document(response: HttpResponse, root: str, action: str, key: str | None = None) -> ElementTree.Element:
    """Parse a response's XML and strip its namespaces.

    Raises ObjectStoreError if the root element is not `root`. S3 can send an error document with status 200.
    """
    try:
        tree = ElementTree.fromstring(bytes(response.body).lstrip())
    except (ElementTree.ParseError, ValueError, LookupError) as error:
        raise ObjectStoreError(f"cannot {action}: the answer is damaged, or not that of a store", transient=True) from error
    for element in tree.iter():
        element.tag = element.tag.rpartition("}")[2]
    if tree.tag == "Error":
        raise faults.refusal(response, action, key)
    if tree.tag != root:
        raise ObjectStoreError(f"cannot {action}: the answer is not that of a store; check the endpoint", transient=False)
    return tree


def _parse_s3_page(root: ElementTree.Element) -> _Page:
    decode: Callable[[str], str] = unquote_plus if root.findtext("EncodingType") == "url" else str
    objects = [
        ListedObject(
            decode(element.findtext("Key", "")),
            int(element.findtext("Size", "")),
            datetime.fromisoformat(element.findtext("LastModified", "1970-01-01T00:00Z")).timestamp(),
            element.findtext("ETag", ""),
            element.findtext("StorageClass", "STANDARD"),
        )
        for element in root.iterfind("Contents")
    ]
    is_truncated = root.findtext("IsTruncated", "false").lower() != "false"
    return _Page(objects, root.findtext("NextContinuationToken", "") if is_truncated else None)


def _parse_azure_page(root: ElementTree.Element) -> _Page:
    objects = [
        ListedObject(
            unquote(blob.findtext("Name[@Encoded='true']", "")) or blob.findtext("Name", ""),
            int(blob.findtext("Properties/Content-Length", "")),
            date_of(blob.findtext("Properties/Last-Modified", "")),
            blob.findtext("Properties/Etag", ""),
            blob.findtext("Properties/AccessTier", "Hot"),
        )
        for blob in root.iterfind("Blobs/Blob")
        # Skip the directories that accounts with a hierarchical namespace also list.
        if blob.findtext("Properties/ResourceType") != "directory"
    ]
    return _Page(objects, root.findtext("NextMarker") or None)


_S3: Final = _Dialect({"list-type": "2", "encoding-type": "url"}, "continuation-token", "ListBucketResult", _parse_s3_page)
_AZURE: Final = _Dialect(
    {"restype": "container", "comp": "list", "maxresults": "1000"}, "marker", "EnumerationResults", _parse_azure_page
)
_DIALECTS: Final = {"s3": _S3, "gs": _S3, "az": _AZURE}
