"""The interface of what each cloud does in its own way: addresses, credentials and signatures."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol
from urllib.parse import urlsplit

from keelfs.base.buffers import Buffer
from keelfs.objects.cloud.bucket import BucketUrl
from keelfs.objects.cloud.faults import code_of
from keelfs.objects.cloud.http import HttpResponse
from keelfs.objects.cloud.signing import Signer
from keelfs.objects.object_store import NoCredentials, StoreUrlError

_DEFAULT_PORTS: Final = {"http": ":80", "https": ":443"}
_WANTS_CHECKSUM: Final = ("InvalidRequest", "MissingContentMD5")
_LOOPBACK: Final = ("127.0.0.1", "::1", "localhost")

#: The credentials of the moment, by obstore's names.
Secret = Mapping[str, str]


class BucketRequest(NamedTuple):
    """A request to a bucket. `key` includes the URL's prefix; empty for the bucket itself. Header names are lower case."""

    method: str
    key: str = ""
    query: Mapping[str, str] = {}
    headers: Mapping[str, str] = {}
    body: Sequence[Buffer] = ()

    @property
    def is_copy(self) -> bool:
        """Whether the store takes the object from another one, and answers with a document."""
        return any(name.endswith("-copy-source") for name in self.headers)


class CloudAccount(Protocol):
    """One search for the credentials of a bucket. Methods may block, and raise ObjectStoreError.

    It is made from a BucketUrl, the variables that may hold credentials, and the name of a profile."""

    base: str  # the URL of the bucket, without a slash at its end
    has_keys: bool  # the variables hold complete credentials

    @property
    def files(self) -> Sequence[str]:
        """The files whose change may change the credentials."""

    def secret(self) -> Secret:
        """The credentials, renewed if they are about to expire. Only one thread calls this at a time."""

    def authorize(self, request: BucketRequest, url: str, secret: Secret, now_s: float) -> tuple[str, dict[str, str]]:
        """The URL and the headers to send. Without TLS, they must make the store refuse a damaged body."""

    def native(self, secret: Secret) -> tuple[str, dict[str, Any]]:
        """The name of obstore's class, and its configuration without the credentials."""

    def signer(self, secret: Secret) -> Signer: ...

    def creation(self) -> tuple[BucketRequest, BucketRequest]:
        """The requests that look at the bucket, and that create it."""


def canonical(endpoint: str) -> str:
    """The endpoint with its host as in the Host header, which signatures cover."""
    url = urlsplit(endpoint)
    return f"{url.scheme}://{url.netloc.lower().removesuffix(_DEFAULT_PORTS[url.scheme])}{url.path.rstrip('/')}"


def md5_header(url: str, body: Sequence[Buffer]) -> dict[str, str]:
    """The one checksum that every store verifies. It is slow, so it is left out with TLS."""
    return {} if not body or url.startswith("https:") else _md5(body)


def _md5(body: Sequence[Buffer]) -> dict[str, str]:
    digest = hashlib.md5(usedforsecurity=False)
    for part in body:
        digest.update(part)
    return {"content-md5": base64.b64encode(digest.digest()).decode()}


class Md5OnDemand:
    """Adds Content-MD5 to the uploads to a bucket that wants a checksum, as S3 does with an object lock. Mounts may not read
    the bucket's configuration, so the first refusal tells. Thread-safe."""

    def __init__(self) -> None:
        self.is_needed = False

    def upload(self, send: Callable[[dict[str, str]], HttpResponse], body: Sequence[Buffer]) -> HttpResponse:
        """Upload, with Content-MD5 if the store demands it. `send` makes the request with these further headers."""
        if not self.is_needed:
            answer = send({})
            if answer.status != 400 or code_of(answer) not in _WANTS_CHECKSUM:
                return answer
        answer = send(_md5(body))
        self.is_needed |= answer.status < 300  # the same codes have other causes, too
        return answer


def location(region: str | None) -> list[bytes]:
    """The body of a request that creates a bucket."""
    constraint = f"<LocationConstraint>{region}</LocationConstraint>"
    return [f"<CreateBucketConfiguration>{constraint}</CreateBucketConfiguration>".encode()] if region else []


def require_tls(base: str) -> None:
    """Raise StoreUrlError if a token would cross a network in plain text: whoever sees it can use it."""
    if not base.startswith("https:") and urlsplit(base).hostname not in _LOOPBACK:
        raise StoreUrlError("a token is not sent without TLS; use an https:// endpoint")


def no_credentials(bucket: BucketUrl, why: object) -> NoCredentials:
    reason = str(why).strip().partition("\n")[0].rstrip(".")[:300]
    return NoCredentials(f"found no credentials for {bucket.name('')}: {reason} (set {bucket.cloud.credentials})")
