"""One run of `keelfs doctor`: resolves the argument, starts all probes, judges their facts, and packs a bundle."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from google.protobuf.message import Message

from keelfs.admin.doctor import bundle, checks
from keelfs.admin.doctor.facts import Unknown
from keelfs.admin.doctor.probe import Probe, Probes
from keelfs.admin.doctor.probes import machine, mount
from keelfs.admin.doctor.probes.cluster import ClusterProbes
from keelfs.admin.doctor.scope import scope_of
from keelfs.base.errors import ClientError

_PREPARING_S = 10.0  # the least time for finding the target, and for writing the bundle


def examine(target: str, admin_at: str, limit_s: float, bundle_path: Path | None) -> dict[str, Any]:
    """The findings as JSON. `limit_s`: for one step of a probe. Starts threads that may never end. Raises ClientError."""
    patience_s = max(limit_s, _PREPARING_S)
    scope = _required(partial(scope_of, target, admin_at), f"cannot examine {target or 'this machine'}", patience_s)
    probes = Probes(limit_s)
    replies: dict[str, Probe[Message]] = {}
    for number, one in enumerate(scope.mounts, 1):
        replies[f"mount-{number}"] = mount.observe(probes, one)
    machine.observe(probes, scope)
    if scope.remote is not None:
        cluster = ClusterProbes(probes, scope, scope.remote)
        cluster.observe()
        replies |= cluster.replies
    document = checks.describe(checks.judge(probes.observations()))
    if bundle_path is not None:
        files = bundle.collect(probes, scope, document, replies)
        _required(partial(bundle.write, bundle_path, files), f"cannot write {bundle_path}", patience_s)
    return document


def _required(function: Callable[[], Any], what: str, limit_s: float) -> Any:
    """The result of a step without which the run cannot go on. Raises ClientError."""

    def keep_error() -> Any:
        try:
            return function()
        except ClientError as error:  # for its exit code
            return error

    found = Probe(keep_error, limit_s).result()
    if isinstance(found, Unknown):
        raise ClientError(f"{what}: {found.why}")
    if isinstance(found, ClientError):
        raise found
    return found
