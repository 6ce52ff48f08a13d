"""Creates and deletes claims that have a dedicated KeelFS volume.

Such a volume holds the controller's records (catalog.py) and the claim's directory (volumes.py). A volume belongs to a claim if
those records have an entry for the claim, or if the volume is still empty.
"""

from __future__ import annotations

import asyncio
import errno
import json
from contextlib import closing
from typing import TYPE_CHECKING

from grpc import StatusCode

from keelfs.admin.stores import mirror_store, store_owner
from keelfs.admin.volume.formatting import find_volume
from keelfs.base.errors import ClientError
from keelfs.base.log import get_logger
from keelfs.csi.controller import catalog, volumes
from keelfs.csi.controller.handles import CATALOG
from keelfs.csi.controller.tree import admin_of, open_tree
from keelfs.csi.serving import CsiError
from keelfs.objects import policies
from keelfs.objects.encryption import Encryption
from keelfs.objects.object_store import ObjectStoreError
from keelfs.objects.purge import purge_volume
from keelfs.objects.sharing import is_occupied
from keelfs.objects.stores import open_store
from keelfs.objects.volume_settings import VolumeSettings

if TYPE_CHECKING:
    from collections.abc import Callable

    from keelfs.csi.controller.handles import CsiHandle
    from keelfs.csi.secret import Secret
    from keelfs.rpc.admin_client import AdminClient

_log = get_logger(__name__)


async def create(secret: Secret, request: volumes.VolumeRequest) -> volumes.Created:
    """Create a claim with a KeelFS volume of its own. Raises ClientError."""
    handle = request.handle
    if not await _is_own(secret, handle):
        raise CsiError(StatusCode.ALREADY_EXISTS, f"volume {handle.volume} exists, and was not created for this claim")
    await _in_thread(secret, lambda admin: _format(admin, secret, request))
    return await volumes.create(secret, request)


async def delete(secret: Secret, handle: CsiHandle) -> None:
    """Destroy the volume and its objects. A missing volume is not an error. Raises ClientError."""
    if await _is_own(secret, handle):
        await _in_thread(secret, lambda admin: _destroy(admin, secret, handle.volume))


async def _is_own(secret: Secret, handle: CsiHandle) -> bool:
    async with open_tree(secret, handle.volume, "") as tree:
        return tree is None or bool(await catalog.read(tree, handle)) or await tree.first_names(tree.root) <= {CATALOG.encode()}


async def _in_thread(secret: Secret, work: Callable[[AdminClient], None]) -> None:
    with admin_of(secret) as admin:
        try:
            await asyncio.to_thread(work, admin)
        except ObjectStoreError as error:
            message = f"the object store does not work: {error}; check the class's store and the bucket's keys in the Secret"
            raise CsiError(StatusCode.UNAVAILABLE, message) from error


def _require_owner(admin: AdminClient, advice: str) -> None:
    """Refuse at a mirror, which has no right to create or destroy volumes."""
    if admin.mirror_status().is_mirror:
        message = f"these servers are a mirror, which cannot create or destroy a claim's own volume; {advice}"
        raise CsiError(StatusCode.FAILED_PRECONDITION, message)


def _format(admin: AdminClient, secret: Secret, request: volumes.VolumeRequest) -> None:
    name, parameters = request.handle.volume, request.parameters
    _require_owner(admin, "use a StorageClass with `volume` instead of `store`, or create the claim at the mirror's source")
    volume = find_volume(admin, name)
    if volume is not None and VolumeSettings.parse(volume.settings_json).store_url != parameters.store:
        raise CsiError(StatusCode.ALREADY_EXISTS, f"volume {name} exists with another store; use another name")
    with closing(open_store(parameters.store, keys=secret.store_variables)) as store:
        if volume is None:
            store.probe()
            mirror_store.require_not_mirror_store(store)
            if is_occupied(store, name):
                message = f"the store holds objects below {name}/, of another cluster; give each cluster its own prefix"
                raise CsiError(StatusCode.FAILED_PRECONDITION, message)
            policies.require(parameters.store, [name], lambda text: _log.warning(text, volume=name), secret.store_variables)
            settings: dict[str, object] = {"store": parameters.store, "data_access": parameters.data_access}
            if secret.volume_keys:
                settings["encryption"] = Encryption.new(secret.volume_keys[0]).describe()
            volume = admin.create_volume(name, json.dumps(settings), uid=0, gid=0, mode=0o755)
        store_owner.take_ownership(admin, volume, store)


def _destroy(admin: AdminClient, secret: Secret, name: str) -> None:
    """Destroy a volume: first its backups, then its objects, then its record.

    The backups are deleted first, because a backup that is still listed must have all its objects. The volume's record is
    deleted last, because a retry needs it to find the objects.
    """
    if (volume := find_volume(admin, name)) is None:
        return
    _require_owner(admin, f"run `keelfs volume destroy` for {name} at the mirror's source, or switch over to this site")
    try:
        admin.destroy_volume(name, force=False, check_only=True)
    except ClientError as error:
        if error.errno == errno.EBUSY:
            raise CsiError(
                StatusCode.FAILED_PRECONDITION, f"volume {name} is still mounted; `keelfs status` shows where"
            ) from error
        if error.errno != errno.ENOTEMPTY:
            raise
    settings = VolumeSettings.parse(volume.settings_json)
    with closing(open_store(settings.store_url, keys=secret.store_variables)) as store:
        store_owner.take_ownership(admin, volume, store)  # refused if another cluster has taken the objects over
        store_owner.require_undisputed(admin, volume, store)
    admin.destroy_volume(name, force=True, begin_only=True)
    purge_volume(settings.store_url, settings.objects(name), settings.uuid, secret.store_variables)
    admin.destroy_volume(name, force=True)
