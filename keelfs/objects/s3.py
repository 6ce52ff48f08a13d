"""An object store in an S3 bucket (s3://). Uses boto3.

    s3://bucket/prefix?endpoint=https://host:port&region=eu-west-1&path_style=1

Rules
 - Credentials come from the standard chain (environment, ~/.aws, instance roles), never from the URL.
 - All errors are translated into those of object_store.py. The tables below classify them as missing, denied, full or
   transient. botocore itself makes a few quick retries. If a store is unreachable for minutes, the caller retries, because it
   knows the deadline.
 - S3-compatible servers differ. So newer checksum headers are sent only if the protocol requires them, multi-object delete
   falls back to single deletes, and ranges are checked by the length of the answer, whatever its status.
"""

from __future__ import annotations

import contextlib
import os
import re
from datetime import UTC, datetime, timedelta
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import parse_qsl, quote, urlsplit

import boto3
import obstore.store
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError, NoCredentialsError, PartialCredentialsError, ProfileNotFound
from obstore.exceptions import BaseError

from keelfs.base.buffers import Buffer, joined
from keelfs.objects.object_store import (
    NoCredentials,
    ObjectDenied,
    ObjectInfo,
    ObjectMissing,
    ObjectStoreError,
    ObjectStoreFull,
    StoreUrlError,
    probe,
)
from keelfs.objects.signing import Signer

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from mypy_boto3_s3 import S3Client

    from keelfs.objects.object_store import Keys

_MISSING: Final = frozenset({"NoSuchKey", "NoSuchVersion", "NoSuchUpload", "404", "NotFound"})
_DENIED: Final = frozenset(
    {
        "AccessDenied",
        "AccountProblem",
        "AllAccessDisabled",
        "ExpiredToken",
        "InvalidAccessKeyId",
        "InvalidToken",
        "SignatureDoesNotMatch",
        "Forbidden",
        "401",
        "403",
    }
)
_FULL: Final = frozenset({"QuotaExceeded", "InsufficientStorage", "EntityTooLarge", "XMinioStorageFull", "507"})
_TRANSIENT: Final = frozenset(
    {
        "BadDigest",
        "IncompleteBody",
        "XAmzContentSHA256Mismatch",
        "ConditionalRequestConflict",
        "InternalError",
        "OperationAborted",
        "RequestTimeout",
        "RequestTimeTooSkewed",
        "ServiceUnavailable",
        "SlowDown",
        "SlowDownRead",
        "SlowDownWrite",
        "Throttling",
        "ThrottlingException",
        "TooManyRequests",
    }
)
_NO_MULTI_DELETE: Final = frozenset(
    {"NotImplemented", "MethodNotAllowed", "MissingContentMD5", "InvalidRequest", "MalformedXML"}
)
_DELETE_BATCH: Final = 1000
_READ_BOUND: Final = 1 << 30  # far larger than any of our objects; a server may send anything
_OPTIONS: Final = frozenset({"endpoint", "region", "path_style"})


class Bucket(NamedTuple):
    """A parsed s3:// URL. `prefix` is empty or ends with a slash."""

    bucket: str
    prefix: str
    endpoint: str | None
    region: str | None
    path_style: bool

    @classmethod
    def of(cls, url: str) -> Bucket:
        """Parse a URL. Raises StoreUrlError."""
        parts = urlsplit(url)
        if "@" in parts.netloc:
            raise StoreUrlError("an s3:// URL holds no credentials: put them in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
        if parts.scheme != "s3" or not parts.netloc:
            raise StoreUrlError("an S3 store is s3://BUCKET[/PREFIX][?endpoint=URL&region=NAME&path_style=1]")
        options = dict(parse_qsl(parts.query, keep_blank_values=True))
        if unknown := sorted(options.keys() - _OPTIONS):
            raise StoreUrlError(f"it has the unknown option {', '.join(unknown)} (known: {', '.join(sorted(_OPTIONS))})")
        endpoint = options.get("endpoint") or None
        if endpoint is not None:
            target = urlsplit(endpoint)
            if target.scheme not in ("http", "https") or not target.netloc or "@" in target.netloc:
                raise StoreUrlError("endpoint is http://HOST[:PORT] or https://HOST[:PORT], without credentials")
        prefix = parts.path.strip("/")
        style = options.get("path_style", "1" if endpoint else "0")
        if style not in ("0", "1"):
            raise StoreUrlError("path_style is 0 or 1")
        return cls(parts.netloc, f"{prefix}/" if prefix else "", endpoint, options.get("region") or None, style == "1")


def connect(
    bucket: Bucket,
    *,
    pool: int = 64,
    connect_s: float = 5.0,
    read_s: float = 30.0,
    attempts: int = 2,
    keys: Keys = (),
    profile: str = "",
) -> tuple[boto3.session.Session, S3Client]:
    """A client for a bucket. `keys` or a `profile` replace the credentials of this process. Raises ObjectStoreError."""
    config = Config(
        region_name=bucket.region or (None if bucket.endpoint is None else "us-east-1"),
        s3={"addressing_style": "path" if bucket.path_style else "auto"},
        signature_version="s3v4",  # also for presigned URLs
        max_pool_connections=pool,
        connect_timeout=connect_s,
        read_timeout=read_s,
        retries={"mode": "standard", "total_max_attempts": attempts},
        # Many servers refuse the checksums that boto3 adds by default, or handle them wrongly. Our blocks have their own.
        request_checksum_calculation="when_required",
        response_checksum_validation="when_required",
    )
    with s3_errors("set up the S3 client"):
        given = dict(keys).get
        session = boto3.session.Session(
            given("AWS_ACCESS_KEY_ID"),
            given("AWS_SECRET_ACCESS_KEY"),
            given("AWS_SESSION_TOKEN"),
            given("AWS_DEFAULT_REGION"),
            profile_name=profile or None,
        )
        return session, session.client("s3", endpoint_url=bucket.endpoint, config=config)


class S3Store:
    """See the module docstring. Thread-safe."""

    def __init__(
        self, bucket: Bucket, *, pool: int = 64, connect_s: float = 5.0, read_s: float = 30.0, keys: Keys = ()
    ) -> None:
        """`keys`: they replace the credentials of this process."""
        self._bucket = bucket
        self._multi_delete = True
        self._session, self._s3 = connect(bucket, pool=pool, connect_s=connect_s, read_s=read_s, keys=keys)

    @property
    def url(self) -> str:
        where = f"?endpoint={self._bucket.endpoint}" if self._bucket.endpoint else ""
        return f"s3://{self._bucket.bucket}/{self._bucket.prefix}{where}"

    @property
    def endpoint(self) -> str:
        """The URL of the server."""
        return self._s3.meta.endpoint_url

    def put(self, key: str, parts: Iterable[Buffer]) -> None:
        try:
            self._native.put(self._name(key), joined(list(parts)), use_multipart=False)
        except (BaseError, OSError) as error:
            if "MissingEtag" not in str(error):  # the store has answered with success, but without an ETag
                raise _failure(error, f"write {key}", None) from None

    def get(self, key: str, offset: int = 0, length: int | None = None) -> Buffer:
        if length is not None and length < 0:
            raise ValueError(f"no such range: {length} bytes at {offset}")
        if length == 0:
            self.size(key)
            return b""
        span: Any = {"suffix": -offset} if offset < 0 else {"offset": offset} if length is None else (offset, offset + length)
        try:
            answer = self._native.get(self._name(key), options={"range": span} if offset or length else None)
            if (announced := answer.range[1] - answer.range[0]) > _READ_BOUND:
                raise ObjectStoreError(f"cannot read {key}: the store announces {announced} bytes", transient=False)
            return memoryview(answer.bytes())[:length]
        except (BaseError, OSError) as error:
            if "status code: 416" in str(error) or "StartTooLarge" in str(error):
                return b""
            if "NotPartial" in str(error):  # the server ignores ranges
                return self.get(key)[offset:][:length]
            raise _failure(error, f"read {key}", key) from None

    @cached_property
    def _native(self) -> obstore.store.S3Store:
        with s3_errors("find the credentials"):
            sample = self._s3.generate_presigned_url("get_object", {"Bucket": self._bucket.bucket, "Key": "sample"})
        found: Any = self._session.get_credentials()

        def credentials() -> Any:
            keys, until = found.get_frozen_credentials(), datetime.now(UTC) + timedelta(minutes=6)
            return {
                "access_key_id": keys.access_key,
                "secret_access_key": keys.secret_key,
                "token": keys.token,
                "expires_at": until,
            }

        options: Any = {"allow_http": True, "timeout": "1h", "read_timeout": "30s"}
        if bundle := os.environ.get("AWS_CA_BUNDLE"):
            options["root_certificate"] = Path(bundle).read_bytes()
        checksum: Any = {"checksum_algorithm": "crc64nvme"} if sample.startswith("http:") else {}
        return obstore.store.S3Store(
            self._bucket.bucket,
            endpoint=sample.partition("/sample?")[0],
            virtual_hosted_style_request=True,
            region=self._s3.meta.region_name,
            unsigned_payload=True,
            client_options=options,
            retry_config={"max_retries": 1},
            credential_provider=credentials,
            **checksum,
        )

    def size(self, key: str) -> int:
        with s3_errors(f"look at {key}", key):
            return int(self._s3.head_object(Bucket=self._bucket.bucket, Key=self._name(key))["ContentLength"])

    def delete(self, keys: Iterable[str]) -> None:
        names = [self._name(key) for key in keys]
        for at in range(0, len(names), _DELETE_BATCH):
            batch: Sequence[str] = names[at : at + _DELETE_BATCH]
            if len(batch) > 1 and self._multi_delete:
                batch = self._delete_together(batch)
            for name in batch:
                self._delete_one(name)

    def _delete_together(self, names: Sequence[str]) -> Sequence[str]:
        """Delete in one request. Returns the names that must still be deleted one by one."""
        doomed: Any = {"Objects": [{"Key": name} for name in names], "Quiet": True}
        with s3_errors("delete objects"):
            try:
                answer = self._s3.delete_objects(Bucket=self._bucket.bucket, Delete=doomed)
            except ClientError as error:
                if _code(error) in _NO_MULTI_DELETE:
                    self._multi_delete = False  # not supported by this server; trying again would cost a request per batch
                    return names
                raise
        return [failed["Key"] for failed in answer.get("Errors", ()) if failed.get("Code") not in _MISSING]

    def _delete_one(self, name: str) -> None:
        with contextlib.suppress(ObjectMissing), s3_errors(f"delete {name}", name):
            self._s3.delete_object(Bucket=self._bucket.bucket, Key=name)

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        token: str | None = None
        while True:
            extra: dict[str, Any] = {} if token is None else {"ContinuationToken": token}
            with s3_errors(f"list {prefix or 'the bucket'}"):
                page = self._s3.list_objects_v2(Bucket=self._bucket.bucket, Prefix=self._name(prefix), **extra)
            for item in page.get("Contents", ()):
                yield ObjectInfo(item["Key"][len(self._bucket.prefix) :], item["Size"], item["LastModified"].timestamp())
            if not page.get("IsTruncated"):
                return
            following = page.get("NextContinuationToken")
            if not following or following == token:
                raise ObjectStoreError("the store cut off a listing and gave no position to continue from", transient=False)
            token = following

    def probe(self, reading: str = "") -> None:
        probe(self, reading)

    def make(self) -> bool:
        """See Container. It is not an error if the credentials may use the bucket but not look at it."""
        name = self._bucket.bucket
        with s3_errors(f"look at the bucket {name}"):
            try:
                self._s3.head_bucket(Bucket=name)
                return False
            except ClientError as error:
                if _status(error) != 404:
                    return False  # writing to it will report the error
        region = self._s3.meta.region_name
        # us-east-1 is the default without a constraint, and is refused as a constraint.
        place: Any = {"CreateBucketConfiguration": {"LocationConstraint": region}} if region not in (None, "us-east-1") else {}
        with s3_errors(f"make the bucket {name}, which does not exist"):
            try:
                self._s3.create_bucket(Bucket=name, **place)
            except ClientError as error:
                if _code(error) == "BucketAlreadyOwnedByYou":
                    return False
                raise
        return True

    def signer(self) -> Signer:
        """A signer with the present keys. Those of a role are valid for at least ten more minutes."""
        with s3_errors("sign URLs"):
            sample = self._s3.generate_presigned_url("get_object", {"Bucket": self._bucket.bucket, "Key": self._name("sample")})
            found: Any = self._session.get_credentials()
            keys = found.get_frozen_credentials()
        return Signer(sample, keys.access_key, keys.secret_key, keys.token)

    def path(self, key: str) -> str:
        """The object as the source of a copy."""
        return quote(f"/{self._bucket.bucket}/{self._name(key)}")

    def close(self) -> None:
        self._s3.close()

    def _name(self, key: str) -> str:
        return self._bucket.prefix + key


def _failure(error: Exception, doing: str, key: str | None) -> ObjectStoreError:
    text = str(error).partition("\n\nDebug source")[0]
    if status := re.search(r"status code: (\d+)", text):
        code = re.search(r"<Code>(\w+)</Code>", text)
        return answered_error(code[1] if code else status[1], int(status[1]), "", doing, key)
    return ObjectStoreError(f"cannot {doing}: {text}", transient=True)


def _code(error: ClientError) -> str:
    return str(error.response.get("Error", {}).get("Code", ""))


def _status(error: ClientError) -> int:
    return int(error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0))


@contextlib.contextmanager
def s3_errors(doing: str, key: str | None = None) -> Iterator[None]:
    """Translate the errors of boto3. `key`: of the object that may be missing."""
    try:
        yield
    except (BotoCoreError, ClientError, ValueError) as error:  # ValueError: a malformed endpoint
        raise _translated(error, doing, key) from error


def _translated(error: Exception, doing: str, key: str | None) -> ObjectStoreError:
    if not isinstance(error, ClientError):
        text = f"cannot {doing}: {error}"
        if isinstance(error, (NoCredentialsError, PartialCredentialsError, ProfileNotFound)):
            return NoCredentials(f"{text} (set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or a profile)")
        # botocore's own errors concern connections and time-outs, except those for bad parameters, which are our bug.
        return ObjectStoreError(text, transient=isinstance(error, BotoCoreError) and not isinstance(error, ValueError))
    return answered_error(_code(error), _status(error), error.response.get("Error", {}).get("Message", ""), doing, key)


def answered_error(code: str, status: int, message: str, doing: str, key: str | None) -> ObjectStoreError:
    """The error for a store's answer with this S3 code and HTTP status."""
    if code == "NoSuchBucket":
        return ObjectStoreError(f"cannot {doing}: there is no such bucket", transient=False)
    if key is not None and code in _MISSING:
        return ObjectMissing(key)
    text = f"cannot {doing}: {code} {message}".rstrip()
    if code in _FULL or status == 507:
        return ObjectStoreFull(text)
    if code in _DENIED or status in (401, 403):
        return ObjectDenied(text)
    return ObjectStoreError(text, transient=code in _TRANSIENT or status >= 500 or status in (408, 429))
