"""Describes the quotas that are full. They are only warnings, because a limit that holds is no fault of the cluster."""

from __future__ import annotations

from collections.abc import Iterator

from keelfs.admin.node.problems import Level, Problem, ProblemKind
from keelfs.base.printable import quoted
from keelfs.base.wording import counted, size_text
from keelfs.protos import admin_pb2

_OWNERS = {admin_pb2.QUOTA_KIND_USER: "user", admin_pb2.QUOTA_KIND_GROUP: "group"}


def warnings(evidence: admin_pb2.Evidence) -> Iterator[Problem]:
    yield from map(_warning, evidence.full_quotas)
    if evidence.more_full_quotas:
        text = f"{counted(evidence.more_full_quotas, 'more quota is', 'more quotas are')} full"
        yield Problem(ProblemKind.QUOTA_FULL, "", text, "see them with `keelfs quota list`", Level.OK)


def _warning(full: admin_pb2.FullQuota) -> Problem:
    subject = name = f"volume {full.volume}"
    remedy = "raise its capacity with `keelfs volume set`"
    if full.HasField("kind"):
        account = f"{_OWNERS.get(full.kind, 'directory with inode')} {full.number}"
        subject = f"{account} in {subject}"
        name = f"directory {full.path.decode(errors='replace')!r} in {name}" if full.path else subject
        remedy = "raise the limit with `keelfs quota set`"
    if full.claim:
        namespace, _, claim = full.claim.partition("/")
        name, remedy = f"the claim {full.claim}", f"expand it with `kubectl -n {quoted(namespace)} edit pvc {quoted(claim)}`"
    elif full.persistent_volume:
        name, remedy = f"the PersistentVolume {full.persistent_volume}", "expand its claim"
    usage = f"{full.used} of {full.limit} inodes" if full.of_inodes else f"{size_text(full.used)} of {size_text(full.limit)}"
    notes = ", a default quota" * full.inherited + ", a soft limit whose grace period is over" * full.is_soft
    return Problem(
        ProblemKind.QUOTA_FULL, subject, f"{name} is full: it uses {usage}{notes}", f"free space, or {remedy}", Level.OK
    )
