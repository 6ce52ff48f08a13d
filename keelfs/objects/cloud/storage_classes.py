"""Reads and changes the storage class of an object in a bucket. No data passes through this machine.

S3 and Google Cloud Storage copy the object onto itself, which is atomic; Azure sets its tier. Some stores accept a class and
ignore it, and a proxy may answer in the store's place, so a change counts only when the store shows it afterwards.
"""

from __future__ import annotations

from typing import Final
from urllib.parse import quote

from keelfs.base.errors import ARCHIVE_CLASSES
from keelfs.objects.cloud import faults, listing
from keelfs.objects.cloud.account import BucketRequest
from keelfs.objects.cloud.connection import BucketConnection
from keelfs.objects.object_store import Availability, ObjectArchived, ObjectState, ObjectStoreError, without_retries

#: How long S3 keeps the readable copy of a restored object. `keelfs file recall` must move the object out of its archive class
#: within this time.
RESTORED_DAYS: Final = 7
_ANSWER_BYTES_MAX: Final = 64 << 10
_IN_PROGRESS_CODES: Final = ("RestoreAlreadyInProgress", "BlobBeingRehydrated")


def state_of(connection: BucketConnection, key: str) -> ObjectState:
    """Implement `ObjectClasses.state_of`."""
    bucket = connection.bucket
    headers = connection.send_with_retries(BucketRequest("HEAD", bucket.prefix + key), f"look at {key}", key).headers
    name = headers.get(bucket.cloud.class_header, bucket.cloud.standard_class)[:64]
    restoring = headers.get("x-amz-restore", "")
    if 'ongoing-request="true"' in restoring or "x-ms-archive-status" in headers:
        return ObjectState(name, Availability.RESTORING)
    # An object in an archive tier of Intelligent-Tiering keeps its class, and has the header x-amz-archive-status.
    if name not in ARCHIVE_CLASSES and "x-amz-archive-status" not in headers:
        return ObjectState(name, Availability.ONLINE)
    return ObjectState(name, Availability.RESTORED if 'ongoing-request="false"' in restoring else Availability.ARCHIVED)


def change_class(connection: BucketConnection, key: str, name: str) -> None:
    """Implement `ObjectClasses.change_class`."""
    name = name or connection.bucket.default_class
    action = f"move {key} to the class {name}"

    def attempt() -> None:
        # Check the class before each attempt. A second copy would be billed as an early deletion, or fail in an archive class.
        before = state_of(connection, key)
        if before.storage_class == name:
            return
        if not before.is_readable:  # in Azure, changing the tier would start a restore
            raise ObjectArchived(key)
        if connection.bucket.scheme == "az":
            connection.send(_set_tier(connection, key, name), action, key, max_bytes=_ANSWER_BYTES_MAX)
        else:
            response = connection.send(_copy(connection, key, name), action, key, max_bytes=_ANSWER_BYTES_MAX)
            listing.document(response, "CopyObjectResult", action, key)
        if (actual_class := state_of(connection, key).storage_class) != name:
            reason = (
                f"the store accepted the request, but left the object in {actual_class}; check that the store has this class"
            )
            raise ObjectStoreError(f"cannot {action}: {reason}", transient=False)

    connection.retried(lambda: without_retries(attempt))


def restore(connection: BucketConnection, key: str) -> None:
    """Implement `ObjectClasses.restore`."""
    bucket = connection.bucket
    state = state_of(connection, key)
    action = f"restore {key}"
    if state.availability is not Availability.ARCHIVED:
        return
    if bucket.scheme == "az":
        request = _set_tier(connection, key, bucket.default_class)
    else:
        # Intelligent-Tiering refuses a duration.
        days = f"<Days>{RESTORED_DAYS}</Days>" if state.storage_class in ARCHIVE_CLASSES else ""
        body = f'<RestoreRequest xmlns="http://s3.amazonaws.com/doc/2006-03-01/">{days}</RestoreRequest>'
        request = BucketRequest("POST", bucket.prefix + key, {"restore": ""}, body=[body.encode()])
    response = connection.send_with_retries(request, action, key, expected=(409,))
    if response.status == 409 and faults.code_of(response) not in _IN_PROGRESS_CODES:
        raise faults.refusal(response, action, key, is_secret=True)


def _set_tier(connection: BucketConnection, key: str, name: str) -> BucketRequest:
    bucket = connection.bucket
    return BucketRequest("PUT", bucket.prefix + key, {"comp": "tier"}, {bucket.cloud.class_header: name})


def _copy(connection: BucketConnection, key: str, name: str) -> BucketRequest:
    """Build the request that copies an object onto itself.

    A copy does not inherit the encryption settings, so it needs the headers of an upload.
    """
    bucket = connection.bucket
    copy_headers = {
        f"{bucket.cloud.headers}copy-source": quote(f"/{bucket.bucket}/{bucket.prefix}{key}"),
        f"{bucket.cloud.headers}metadata-directive": "REPLACE",  # Google requires it
    }
    return BucketRequest("PUT", bucket.prefix + key, headers=bucket.headers_for(name) | copy_headers)
