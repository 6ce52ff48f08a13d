"""Decides what a store's refusal means, and repeats calls after passing faults. The tables have the codes of all clouds."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from typing import Final, TypeVar

from keelfs.base.buffers import Buffer
from keelfs.base.retry import Backoff, RetryPolicy
from keelfs.objects.cloud.http import HttpResponse, Unreachable
from keelfs.objects.object_store import (
    KeysRefused,
    ObjectArchived,
    ObjectDenied,
    ObjectMissing,
    ObjectStoreError,
    ObjectStoreFull,
    caller_retries,
)

T = TypeVar("T")

MISSING: Final = frozenset({"NoSuchKey", "NoSuchVersion", "NoSuchUpload", "BlobNotFound", "NotFound", "404"})
ARCHIVED: Final = frozenset({"InvalidObjectState", "ObjectNotInActiveTierError", "BlobArchived", "BlobBeingRehydrated"})
DAMAGED: Final = frozenset({"BadDigest", "Md5Mismatch", "XAmzContentChecksumMismatch", "XAmzContentSHA256Mismatch"})
_NO_BUCKET: Final = frozenset({"NoSuchBucket", "ContainerNotFound"})
_KEYS_REFUSED: Final = frozenset(
    {"AuthenticationFailed", "ExpiredToken", "InvalidAccessKeyId", "InvalidToken", "InvalidTokenId"}
    | {"SignatureDoesNotMatch", "TokenRefreshRequired"}
)
_DENIED: Final = frozenset({"AccessDenied", "AccountProblem", "AllAccessDisabled", "Forbidden"})
_FULL: Final = frozenset({"QuotaExceeded", "InsufficientStorage", "XMinioStorageFull", "XMinioAdminBucketQuotaExceeded"})
_SKEWED: Final = "RequestTimeTooSkewed"
_TRANSIENT: Final = DAMAGED | frozenset(
    {"ConditionalRequestConflict", "IncompleteBody", "InternalError", "OperationAborted", "RequestTimeout", _SKEWED}
    | {"KMS.ThrottlingException", "RequestLimitExceeded", "ServiceUnavailable", "SlowDown", "SlowDownRead", "SlowDownWrite"}
    | {"Throttling", "ThrottlingException", "TooManyRequests"}
)
_ADVICE: Final = {_SKEWED: "set this machine's clock right", "407": "the proxy wants a login; check HTTP_PROXY and NO_PROXY"}
_NEEDS_TLS: Final = "the server expects TLS; write https://"  # MinIO and nginx say so, in words of their own
_CODE: Final = re.compile(rb"<Code>([\w.:]{1,64})</Code>")
_MESSAGE: Final = re.compile(rb"<Message>([ -;=-~]{1,200})")
_PAGE: Final = re.compile(rb"\s*<.*>\s*", re.DOTALL)
_PAGE_BYTES_MAX: Final = 1 << 20

_RETRY: Final = RetryPolicy(0.2, 4.0, jitter=0.25, deadline_s=45.0)
_RETRIES: Final = 6  # about ten seconds
_RETRIES_OF_UNKNOWN: Final = 1


def code_of(answer: HttpResponse) -> str:
    """The store's name for the error, or else the status."""
    found = _CODE.search(answer.body)
    return found[1].decode() if found else answer.headers.get("x-ms-error-code", "")[:64] or str(answer.status)


def is_page(body: Buffer) -> bool:
    """Whether this looks like HTML or XML. No block does, because its object ends with a binary footer."""
    return len(body) <= _PAGE_BYTES_MAX and _PAGE.fullmatch(body) is not None and 0 not in body[-16:]


def require_store(answer: HttpResponse, method: str, doing: str, *, is_for_object: bool) -> None:
    """Raise Unreachable if a proxy has answered in the store's place. Its 200 would lose a write, and its 404 would deny an
    object that exists. A store names its errors, except to HEAD."""
    if answer.status == 200 and is_for_object and not (method == "GET" and "etag" in answer.headers):
        is_foreign = is_page(answer.body) if method == "GET" else method != "POST" and bool(answer.body)
    else:
        is_likely = answer.status in (302, 404, 407) or (answer.status == 403 and bool(answer.body))
        is_foreign = is_likely and method != "HEAD" and code_of(answer).isdecimal()
    if is_foreign:
        advice = _ADVICE.get(code_of(answer), "check the endpoint, and any proxy before it")
        why = f"the answer ({code_of(answer)}) is not that of a working store; {advice}"
        raise Unreachable(f"cannot {doing}: {why}", transient=True)


def refusal(answer: HttpResponse, doing: str, key: str | None, *, is_secret: bool = False) -> ObjectStoreError:
    """The error for an answer. `key`: of the object that may be missing. `is_secret`: the URL is, which the store's message may
    repeat."""
    code, status = code_of(answer), answer.status
    if code in _NO_BUCKET:
        return ObjectStoreError(f"cannot {doing}: there is no such bucket", transient=False)
    if key is not None and code in MISSING:
        return ObjectMissing(key)
    if code in ARCHIVED:
        return ObjectArchived(key or "the object")
    message = None if is_secret else _MESSAGE.search(answer.body)
    text = f"cannot {doing}: {code} {message[1].decode() if message else ''}".rstrip()
    if advice := _NEEDS_TLS if code == "400" and b"HTTPS" in bytes(answer.body) else _ADVICE.get(code):
        text += f" ({advice})"
    if code in _TRANSIENT:
        return ObjectStoreError(text, transient=True)
    if code in _FULL or status == 507:
        return ObjectStoreFull(text)
    if code in _KEYS_REFUSED or status == 401:
        return KeysRefused(text)
    if code in _DENIED or status == 403:
        return ObjectDenied(text)
    return ObjectStoreError(text, transient=(status >= 500 and status != 501) or status in (408, 429, 499))


def retried(call: Callable[[], T], is_known: Callable[[], bool], sleep: Callable[[float], None] = time.sleep) -> T:
    """Repeat a call after a few passing faults, unless the caller does that (`object_store.once`). `is_known`: whether the
    server has ever answered. If not, and it is unreachable, its address is probably wrong, and the user should hear it
    soon."""
    backoff = Backoff(_RETRY)
    while True:
        try:
            return call()
        except ObjectStoreError as error:
            most = _RETRIES_OF_UNKNOWN if isinstance(error, Unreachable) and not is_known() else _RETRIES
            if not error.transient or caller_retries.get() or backoff.retries >= most or backoff.is_exhausted:
                raise
        sleep(backoff.next())
