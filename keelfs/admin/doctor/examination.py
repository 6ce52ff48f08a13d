"""One run of `keelfs doctor`: resolves the argument, starts all probes, evaluates their facts, and packs a bundle."""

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

_REQUIRED_STEP_MIN_S = 10.0  # minimum timeout for resolving the target and for writing the bundle


def examine(target: str, admin_at: str, limit_s: float, bundle_path: Path | None) -> dict[str, Any]:
    """Run all checks on `target`, and return the findings as a JSON document.

    `limit_s` is the timeout for one step of a probe. This starts threads that may never exit. Raises ClientError.
    """
    timeout_s = max(limit_s, _REQUIRED_STEP_MIN_S)
    scope = _run_required(partial(scope_of, target, admin_at), f"cannot examine {target or 'this machine'}", timeout_s)
    probes = Probes(limit_s)
    replies: dict[str, Probe[Message]] = {}
    for number, mount_entry in enumerate(scope.mounts, 1):
        replies[f"mount-{number}"] = mount.observe(probes, mount_entry)
    machine.observe(probes, scope)
    if scope.remote is not None:
        cluster = ClusterProbes(probes, scope, scope.remote)
        cluster.observe()
        replies |= cluster.replies
    document = checks.describe(checks.judge(probes.observations()))
    if bundle_path is not None:
        files = bundle.collect(probes, scope, document, replies)
        _run_required(partial(bundle.write, bundle_path, files), f"cannot write {bundle_path}", timeout_s)
    return document


def _run_required(function: Callable[[], Any], error_prefix: str, limit_s: float) -> Any:
    """Run a mandatory step with a timeout, and return its result. Raises ClientError if it fails or times out."""

    def keep_error() -> Any:
        try:
            return function()
        except ClientError as error:  # Probe would turn it into Unknown and lose the exit code
            return error

    outcome = Probe(keep_error, limit_s).result()
    if isinstance(outcome, Unknown):
        raise ClientError(f"{error_prefix}: {outcome.reason}")
    if isinstance(outcome, ClientError):
        raise outcome
    return outcome
