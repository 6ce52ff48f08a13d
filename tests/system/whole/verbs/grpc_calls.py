"""Changes through the Meta service, at any node and during faults. The mount must show each change immediately."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing
from typing import Any

from jepsen.grpc_client import GrpcClient
from keelfs.protos import meta_service_pb2 as api
from tests.kit.real.grpc_os import GrpcOs
from tests.system.whole.model import VOLUMES, Place, area_of, volume_of
from tests.system.whole.plan import Kind, verb
from tests.system.whole.step import ROOT, USER, Step, with_paths
from tests.system.whole.verbs import files

_CALLS_PER_STEP = 3


@verb(Kind.COMMAND, weight=4)
def change_names_by_grpc(step: Step) -> None:
    _through_grpc(step, files.mkdir, files.rename, files.link, files.symlink, files.unlink, files.rmdir)


@verb(Kind.COMMAND, weight=3)
def change_attributes_by_grpc(step: Step) -> None:
    _through_grpc(step, files.chmod, files.chown, files.set_time, files.set_acl, _set_user_xattr)


def _set_user_xattr(step: Step) -> None:
    """Set an extended attribute in the `user.` namespace.

    With `trusted.` the results would differ: the model's plain user keeps CAP_SYS_ADMIN, which the service gives only to root.
    """
    step.call(os.setxattr, step.file_or_directory(), "user.one", step.data(40))


def _through_grpc(step: Step, *verbs: Callable[[Step], None]) -> None:
    """Run some of these verbs, with the method of GrpcOs in place of each function that they would call on the mount."""
    areas = set()

    def call(act: Callable[..., Any], arguments: tuple[object, ...], user: int) -> object:
        places = [argument for argument in arguments if isinstance(argument, Place)]
        areas.update(map(area_of, places))
        volume, addresses = volume_of(places[0]), step.world.cluster.plan.admin_addresses
        with closing(GrpcClient(step.rng.sample(addresses, len(addresses)), volume)) as client:
            system = GrpcOs(client, step.top / VOLUMES[volume], api.Caller(uid=user, gid=user, groups=os.getgroups()))
            system.in_batches = step.rng.choice((True, False))
            return getattr(system, act.__name__)(*with_paths(step.top, arguments))

    step.call_for_real = call
    step.users = [ROOT, ROOT, USER]
    for act in step.rng.sample(verbs, _CALLS_PER_STEP):
        act(step)
    for area in areas:
        step.compare(area)
