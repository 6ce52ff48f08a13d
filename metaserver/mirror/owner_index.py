"""Finds out up to which index a mirror must follow to have all changes that were made at the owner so far."""

from __future__ import annotations

import errno
from contextlib import aclosing
from typing import Final

from keelfs.core.cluster import mirror
from keelfs.metaserver.errors import AdminError
from keelfs.metaserver.mirror.addressee import Addressee
from keelfs.metaserver.mirror.other_cluster import CallFailed, OtherCluster
from keelfs.metaserver.resources import ServerResources
from keelfs.protos import admin_pb2, admin_pb2_grpc, changelog_pb2, changelog_pb2_grpc

#: The owner first collects its mounts' journals, and may have to wait until a dead mount's leases have run out.
_COLLECT_S: Final = 30.0


async def ask(resources: ServerResources, position: mirror.Mirror) -> int:
    """Ask the cluster that supplies the records, which passes the question on if it is a mirror. Raises AdminError."""
    addresses, to = (position.through, None) if position.through else (position.source, Addressee(position.cluster))
    tls = resources.config.tls
    try:
        async with aclosing(OtherCluster(addresses, tls, to=to)) as supplier:
            status = await supplier.call("Status", changelog_pb2.MirrorStatusRequest())  # skips nodes that hang
            if position.through and status.source_cluster != position.cluster:
                raise _unknown(addresses, "it does not follow the same cluster")
            status = await supplier.call("Status", changelog_pb2.MirrorStatusRequest(ask_owner_index=True), _COLLECT_S)
        if status.replaced_by:
            raise _unknown(addresses, f"{status.replaced_by} replaces it")
        if status.HasField("owner_index"):
            return int(status.owner_index)
        # Mirrors are upgraded first, so the supplier may still run 0.5.0.
        if status.is_mirror:
            return await _ask_past_supplier(resources, position)
        async with aclosing(OtherCluster(supplier.leader, tls, admin_pb2_grpc.AdminStub, to=to)) as leader:
            await _collect_journals(leader)
        async with aclosing(OtherCluster(supplier.leader, tls, changelog_pb2_grpc.ChangelogStub, to=to)) as leader:
            stat = await leader.call("Stat", changelog_pb2.StatRequest(confirm=True), _COLLECT_S)
    except CallFailed as error:
        raise _unknown(addresses, str(error)) from error
    if not stat.up_to_date:
        raise _unknown(addresses, "it is behind")
    return int(stat.owner_index)


async def _ask_past_supplier(resources: ServerResources, position: mirror.Mirror) -> int:
    """Ask the owner itself, because a mirror of 0.5.0 cannot make it collect the journals. Raises AdminError."""
    if not position.through:
        raise _unknown(position.source, "it has become a mirror")
    try:
        return await ask(resources, position._replace(through=""))
    except AdminError as error:
        advice = f"If only the mirror in between can reach it, upgrade the mirror at {position.through}"
        raise AdminError(errno.EAGAIN, "unreachable", f"{error}. {advice}") from error


async def _collect_journals(owner: OtherCluster) -> None:
    """Make an owner that runs 0.5.0 log the changes that its mounts have made under their leases. Raises CallFailed.

    It refuses Changelog.Sync to the role `mirror`, but collects the journals before it describes a volume. Listing the volumes
    is not enough, because that skips the mounts that have not come back since an election.
    """
    for volume in (await owner.call("ListVolumes", admin_pb2.ListVolumesRequest(), _COLLECT_S)).volumes:
        try:
            await owner.call("GetVolume", admin_pb2.GetVolumeRequest(name=volume.name), _COLLECT_S)
        except CallFailed as error:
            if error.reason != "no-volume":  # it was destroyed meanwhile
                raise


def _unknown(addresses: str, reason: str) -> AdminError:
    return AdminError(errno.EAGAIN, "unreachable", f"the cluster at {addresses} cannot say which changes there are: {reason}")
