"""Sends mounts and commands to the Raft group that has their volume. Any node does that from its own state, without a leader.

Only a caller with a grant for the volume gets a referral, because others must not learn which volumes exist.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterable

from keelfs.core.access.grant import ALL_VOLUMES, Grant, Role
from keelfs.core.cluster import catalog
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.naming import require_volume_name
from keelfs.metaserver.access.caller import RemoteCaller
from keelfs.metaserver.access.policy import Denied
from keelfs.metaserver.errors import AdminError
from keelfs.metaserver.groups import addresses
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.session.endings import Ending
from keelfs.protocol import wire
from keelfs.protos.meta_pb2 import End
from keelfs.protos.referral import ADDRESSES_KEY, GROUP_KEY, REASON


def has_groups(resources: ServerResources) -> bool:
    return resources.config.group != catalog.FIRST or catalog.exists(resources.store)


def other_home(resources: ServerResources, volume: str) -> int:
    """The group to ask about a volume; 0 if that is this one, or if this node is joining and knows no addresses yet."""
    with contextlib.suppress(FsError, CorruptState):  # executing the request will report these errors
        if has_groups(resources) and resources.members():
            require_volume_name(volume)
            home = catalog.home(resources.store, volume)
            return 0 if home == resources.config.group else home
    return 0


def may_know(grants: Iterable[Grant], volume: str) -> bool:
    return any(grant.role is not Role.MOUNT or grant.volume in (volume, ALL_VOLUMES) for grant in grants)


def for_call(resources: ServerResources, group: int) -> AdminError:
    """The refusal of an administrative call that another group has to answer."""
    target = addresses.of_group(resources, group)
    address_list = ",".join(target.admin)
    trailers = (GROUP_KEY, str(target.group)), (ADDRESSES_KEY, address_list)
    return AdminError(errno.EAGAIN, REASON, f"ask Raft group {target.group}, at {address_list}", trailers)


def for_stream(resources: ServerResources, group: int) -> Ending:
    """Return the stream ending that refers a mount to the group that has its volume."""
    target = addresses.of_group(resources, group)
    detail = f"the volume is not here; ask Raft group {target.group}"
    return Ending(End.UNAVAILABLE, REASON, detail, referral=target.client)


def for_attach(resources: ServerResources, raw: bytes, caller: RemoteCaller) -> Ending | None:
    """Return a referral if a stream's first frame attaches to a volume of another Raft group, and otherwise None."""
    if not has_groups(resources):
        return None
    with contextlib.suppress(wire.FrameError, Denied, CorruptState):  # the attach will report these errors
        attach, policy = wire.decode_frame(raw).attach, resources.policy
        if home := other_home(resources, attach.volume):
            if attach.token and not caller.insecure:
                from keelfs.metaserver.access import tokens  # slow to import, and many servers never see a token

                caller = tokens.bearer_of(policy, caller, attach.token, attach.volume)
            if may_know(policy.grants(caller), attach.volume) and (not caller.limit or may_know([caller.limit], attach.volume)):
                return for_stream(resources, home)
    return None
