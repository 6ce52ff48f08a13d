"""The interface of an object store. Implementations: local_dir.py (file://), cloud/store.py (s3://, gs://, az://).

All calls block and are made from worker threads. Keys are relative, '/'-separated ASCII without '.' or '..' parts. Objects
are written once and never change. The contract suite in tests/unit/objects runs on every implementation.
"""

from __future__ import annotations

import contextlib
import enum
import secrets
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from typing import Final, NamedTuple, Protocol, TypeVar, runtime_checkable

from keelfs.base.buffers import Buffer
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode

T = TypeVar("T")

#: Credentials for a store, as names and values of environment variables.
Keys = tuple[tuple[str, str], ...]
#: Names a file with such variables, which is read again when it changes.
KEYS_VARIABLE: Final = "KEELFS_STORE_KEYS_FILE"
#: They may have such a file for a bucket, called BUCKET.env.
KEYS_FOLDERS: Final = ("~/.config/keelfs/buckets", "/etc/keelfs/buckets")
#: True within `once`.
caller_retries: Final = ContextVar("caller_retries", default=False)


class ObjectStoreError(ClientError):
    """A call to the store failed. `transient`: a later retry may succeed (time-outs, 5xx, refused connections)."""

    def __init__(self, message: str, *, transient: bool, exit_code: int = ExitCode.FAILURE) -> None:
        super().__init__(message, exit_code=exit_code)
        self.transient = transient


class StoreUrlError(ObjectStoreError):
    """The URL is not that of a store. The message never repeats possible secrets."""

    def __init__(self, why: str) -> None:
        super().__init__(f"its URL cannot be used: {why}", transient=False, exit_code=ExitCode.USAGE)


class ObjectMissing(ObjectStoreError):
    """The store answered that there is no such object."""

    def __init__(self, key: str) -> None:
        super().__init__(f"no object {key}", transient=False)
        self.key = key


class ObjectArchived(ObjectStoreError):
    """The object exists, but it is in an archive class, and cannot be read until it is restored. The store itself works."""

    def __init__(self, key: str) -> None:
        super().__init__(f"{key} is archived", transient=False)
        self.key = key


class ObjectExists(ObjectStoreError):
    """A store that replaces no objects has one with this name, and with the other contents in `found`."""

    def __init__(self, key: str, found: Buffer) -> None:
        super().__init__(f"cannot write {key}: it exists with other contents", transient=False)
        self.found = found


class ObjectDenied(ObjectStoreError):
    """The credentials or permissions are not sufficient."""

    def __init__(self, message: str) -> None:
        super().__init__(message, transient=False, exit_code=ExitCode.DENIED)


class NoCredentials(ObjectDenied):
    """This process has no credentials for the store."""


class KeysRefused(ObjectDenied):
    """The store does not accept the credentials: they are wrong, revoked or expired."""


class UrlNeeded(ObjectDenied):
    """The call may succeed with a new presigned URL."""


class ObjectStoreFull(ObjectStoreError):
    """The disk is full, or the bucket's quota is reached."""

    def __init__(self, message: str) -> None:
        super().__init__(message, transient=False)


@contextlib.contextmanager
def store_errors(what: str = "the object store does not work", advice: str = "", *, if_transient: int = 0) -> Iterator[None]:
    """Turn an ObjectStoreError into a ClientError for the user: what failed, why, and what to do.
    `if_transient`: another exit code for a failure that may pass."""
    try:
        yield
    except ObjectStoreError as error:
        code = if_transient if if_transient and error.transient else error.exit_code
        raise ClientError(f"{what}: {error}{advice and f'. {advice}'}", exit_code=code) from error


class ObjectInfo(NamedTuple):
    key: str
    size: int
    modified_s: float
    is_archived: bool = False  # by its class; the store may have a restored copy


class Availability(enum.Enum):
    ONLINE = "online"
    ARCHIVED = "archived"
    RESTORING = "being restored"
    RESTORED = "restored"  # still in its archive class, but readable for some days


class ObjectState(NamedTuple):
    storage_class: str  # as the store calls it, also if it is the default class
    availability: Availability

    @property
    def is_readable(self) -> bool:
        return self.availability in (Availability.ONLINE, Availability.RESTORED)


class ObjectStore(Protocol):
    @property
    def url(self) -> str:
        """The store's location for messages, without secrets."""

    def put(self, key: str, parts: Iterable[Buffer]) -> None:
        """Store the concatenation of `parts`, durably. Repeating this with the same bytes is harmless."""

    def get(self, key: str, offset: int = 0, length: int | None = None) -> Buffer:
        """Read the object, or `length` bytes of it from `offset` (fewer at its end). A negative offset counts from the end, as
        in a slice of Python. The result may be a view of a library's own buffer. Raises ObjectMissing, ObjectArchived."""

    def size(self, key: str) -> int:
        """Size of the object in bytes. Raises ObjectMissing."""

    def delete(self, keys: Iterable[str]) -> None:
        """Remove objects; missing ones count as removed. Raises an error unless all of them are gone."""

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        """List all objects whose keys start with `prefix`, in key order. On an error it raises instead of ending early."""

    def probe(self, reading: str = "") -> None:
        """Check the store: write, read and remove a small object. Errors tell the user what is wrong. `reading`: only check
        access to this object, which may be missing; read-only credentials are sufficient then."""

    def close(self) -> None:
        """Close connections and stop threads."""


@runtime_checkable
class Unfinished(Protocol):
    """Optional interface of stores where an interrupted `put` leaves data behind that is not an object."""

    def unfinished(self, prefix: str) -> Iterator[ObjectInfo]:
        """List the remains of uploads, and data of uploads under way, in the form of `list`. `delete` accepts these keys, too;
        an upload whose data is deleted starts again."""


@runtime_checkable
class Seekable(Protocol):
    def list_after(self, prefix: str, after: str) -> Iterator[ObjectInfo]:
        """List the objects as `list` does, but only keys that are greater than `after`."""


@runtime_checkable
class SecondCopies(Protocol):
    """Optional interface of stores that have two copies of their objects."""

    def get_again(self, key: str, offset: int = 0, length: int | None = None) -> Buffer:
        """Like `get`, but from another copy if there is one, because the data from `get` was damaged."""


@runtime_checkable
class InPlaceReads(Protocol):
    """Optional interface of stores that follow references (foreign/reference.py). Their `get` of a whole block follows one by
    itself; that of a range does not, because a foreign object has no trailer."""

    def read_in_place(self, key: str, start: int, length: int, *, look: bool) -> Buffer | None:
        """Bytes of a block's payload, or None if its object is not a reference. Without `look`, only if that is known."""


@runtime_checkable
class ObjectClasses(Protocol):
    """Optional interface of stores with storage classes. All calls may be repeated, and raise ObjectMissing."""

    def state_of(self, key: str) -> ObjectState:
        """Ask for an object's class, and whether it can be read."""

    def change_class(self, key: str, name: str) -> None:
        """Move an object to a class ("" = the store's default) inside the store, unless it is there already. Raises
        ObjectArchived if it must be restored first. In a versioned bucket, the old version stays until it expires."""

    def restore(self, key: str) -> None:
        """Begin to restore an object if it is archived. Hours later it is RESTORED, and `change_class` can move it for good.
        In Azure it becomes ONLINE in the default class instead."""


@runtime_checkable
class ClassUploads(Protocol):
    """Optional interface of stores that can upload into a storage class."""

    def put_in_class(self, key: str, parts: Iterable[Buffer], storage_class: str) -> None:
        """Like `put`, but into this class."""


def put_in_class(store: ObjectStore, key: str, parts: Iterable[Buffer], storage_class: str) -> None:
    """Upload an object into a class ("" = the default), if the store has classes."""
    if storage_class and isinstance(store, ClassUploads):
        store.put_in_class(key, parts, storage_class)
    else:
        store.put(key, parts)


def once(call: Callable[[], T]) -> T:
    """Make calls to stores without their own few retries, for a caller that retries until a deadline."""
    before = caller_retries.set(True)
    try:
        return call()
    finally:
        caller_retries.reset(before)


def probe(store: ObjectStore, reading: str) -> None:
    """Implement `ObjectStore.probe` with the store's other calls."""
    if reading:
        with contextlib.suppress(ObjectMissing):
            store.size(reading)
        return
    key, data = f"probe-{secrets.token_hex(8)}", b"KeelFS was here"
    store.put(key, [data])
    try:
        if store.get(key) != data:
            raise ObjectStoreError(f"{store.url} returns other data than was written", transient=False)
    finally:
        store.delete([key])


def is_full(store: ObjectStore, size: int) -> bool:
    """Find out whether the store lacks the space for an object of this size, by writing one. Raises ObjectStoreError."""
    key = f"probe-{size:x}"  # not random, or the objects would pile up where deletion is denied
    try:
        store.put(key, [secrets.token_bytes(size)])  # a file system may compress zeros
    except ObjectStoreFull:
        return True
    store.delete([key])
    return False
