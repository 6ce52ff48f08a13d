"""Adds a node to a cluster: prepared here, added as a learner by the leader, promoted to a voter when it has caught up.

Every step may be repeated: the same command continues after a crash or a timeout.
"""

from __future__ import annotations

import errno
import math
import re
import time
from contextlib import closing
from typing import TYPE_CHECKING, Final

from keelfs.admin.node import node_grant
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from keelfs.admin.node.node_settings import NodeSettings
    from keelfs.admin_client import AdminClient
    from keelfs.protos import admin_pb2

CLOSE: Final = 1000  # entries that a learner may lack before its promotion is requested; the leader decides
UNKNOWN_S: Final = 2.0  # how long the answering node may not know a node that was just added
_POLL_S: Final = 0.2
_TELL_S: Final = 30.0
_LATER: Final = (errno.EAGAIN, errno.EBUSY)


def add(leader: AdminClient, directory: Path, made: NodeSettings) -> None:
    """Prepare the directory and add the node to the cluster, unless this was done before. Raises ClientError.

    When the cluster refuses, the directory is as it was; when its answer is lost, it stays prepared for another attempt.
    """
    add_member(leader, directory, made)
    if made.tls is not None and (standing := leader.mirror_status()).is_mirror:
        with closing(leader.elsewhere(standing.source.split(","))) as source:
            node_grant.add(source, made.name)


def add_member(leader: AdminClient, directory: Path, made: NodeSettings) -> None:
    """Prepare a node's directory and add it to the cluster. The node of a mirror gets no grant at the source here."""
    from keelfs.admin.node import node_directory  # imports the whole server, which `promote` does not need

    cluster = leader.members()
    fresh = not node_directory.is_node(directory)
    identity = node_directory.join(directory, made, cluster.cluster_id)
    known = find(cluster, made.name)
    if known is not None and known.incarnation == identity.node_id:
        return
    try:
        leader.add_member(made.name, identity.node_id, made.told_peer, made.told_client, made.told_admin)
    except ClientError as error:
        if error.exit_code == ExitCode.UNAVAILABLE:
            raise ClientError(
                f"{error} It is unknown whether node {made.name} was added; repeat the command.",
                exit_code=error.exit_code,
            ) from error
        if fresh:
            node_directory.forget(directory)
        raise


def promote(
    leader: AdminClient,
    name: str,
    timeout_s: float,
    tell: Callable[[str], None] = lambda text: None,
    *,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> None:
    """Make a learner a voter as soon as it has caught up. Raises ClientError, with exit code UNAVAILABLE after `timeout_s`
    without progress."""
    until = clock() + timeout_s
    known_by_s = clock() + UNKNOWN_S
    told, told_s = "", 0.0
    image, least_lag = None, math.inf
    while True:
        reply = leader.members(at_leader=True)
        member = find(reply, name)
        if member is None:
            # Any node may answer, and one that has just started may not know the new member yet.
            if clock() < known_by_s:
                sleep(_POLL_S)
                continue
            raise ClientError(f"there is no node {name!r} in the cluster", exit_code=ExitCode.USAGE)
        if member.voter:
            return
        waits = f"node {name} is not connected yet; start its server if it is not running"
        if member.reachable:
            waits = f"node {name} lacks {member.lag} entries"
            if member.lag <= CLOSE:
                try:
                    leader.promote_member(name)
                    return
                except ClientError as error:
                    if error.errno not in _LATER and error.exit_code != ExitCode.UNAVAILABLE:
                        raise
                    waits = str(error)
            if member.HasField("image"):
                # A node reports no progress while it installs, so only the leader gives up on it.
                if member.image != image or 0 < member.image.size_bytes == member.image.done_bytes:
                    until = clock() + timeout_s
                image, least_lag, waits = member.image, math.inf, image_text(name, member.image)
            elif 0 < member.lag < least_lag:
                until, least_lag = clock() + timeout_s, member.lag
        if clock() >= until:
            raise ClientError(
                f"node {name} made no progress within {timeout_s:g} s: {waits}. It stays a learner; try again later",
                exit_code=ExitCode.UNAVAILABLE,
            )
        kind = re.split(" lacks |: ", waits)[0]
        if kind != told or clock() >= told_s + _TELL_S:
            told, told_s = kind, clock()
            tell(f"waiting: {waits}")
        sleep(_POLL_S)


def image_text(name: str, image: admin_pb2.ImageProgress) -> str:
    if not image.size_bytes:
        return f"the leader copies its state for node {name}: {image.done_bytes >> 20} MiB"
    if image.done_bytes < image.size_bytes:
        return f"node {name} receives a copy of the state: {image.done_bytes >> 20} of {image.size_bytes >> 20} MiB"
    return f"node {name} installs its copy of the state"


def find(cluster: admin_pb2.MembersReply, name: str) -> admin_pb2.MemberStatus | None:
    """The member with this name."""
    return next((member for member in cluster.members if member.name == name), None)
