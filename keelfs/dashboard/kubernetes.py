"""The dashboard's Kubernetes data. It does not come from the KeelFS servers, so the visitor's role is checked here."""

from __future__ import annotations

import asyncio
import copy
import errno
import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.core.access.grant import Role
from keelfs.core.space.fullness import Fullness, Meter
from keelfs.csi.view.records import Limit
from keelfs.csi.view.survey import TABLES, ProblemGroup, Row, Survey
from keelfs.dashboard import questions
from keelfs.dashboard.visit import Visit
from keelfs.protos import activity_pb2 as pb

if TYPE_CHECKING:
    from collections.abc import Iterable

    from keelfs.csi.view.observer import KubernetesObserver

ROWS_SHOWN: Final = 50
_PAGE_MAX: Final = 1_000_000
_MOUNT: Final = re.compile(r"The mount ([a-z0-9-]+):/\S*( of claim \S+)?")  # the start of a hint about a mount
_OTHER_PAGES_TIMEOUT_S: Final = 0.7  # other pages must not wait for a slow Kubernetes
_LIMITS_S: Final = 3.0  # the page must also work while the servers are down


@dataclass(frozen=True, slots=True)
class KubernetesInfo:
    """The Kubernetes data for other pages: current problems, and the Kubernetes names of the objects that the servers report.

    It is empty if the visitor has no access. `unread` maps each data source that could not be read to the reason.
    """

    survey: Survey | None = None
    unread: dict[str, str] = field(default_factory=dict)

    @property
    def findings(self) -> list[ProblemGroup]:
        return self.survey.findings("") if self.survey else []

    def claim(self, subject: pb.Directory | pb.Hint) -> Row[Any] | None:
        """Return the claim that a directory or hint refers to.

        A claim's directory is marked with the name of its PersistentVolume. The lookup also uses the KeelFS volume, because a
        copy of the directory in another volume has the same mark.
        """
        return self.survey.claims_by_mark.get((subject.volume, subject.persistent_volume)) if self.survey else None

    def sized_claim(self, volume: str, path: bytes) -> Row[Any] | None:
        """Return the claim whose size is this directory's quota, or None. A static PersistentVolume sets no quota."""
        row = self.survey.claims_by_place.get((volume, _path_text(path))) if self.survey and path else None
        return row if row and row.volume and row.volume.mark == row.volume.name != row.volume.handle else None

    def mount(self, host: str) -> str:
        """The claims and the node of the mount pod with this name, or ""."""
        row = self.survey.mounts_by_name.get(host) if self.survey else None
        return row.label if row else ""

    def hints(self, hints: Iterable[pb.Hint]) -> list[pb.Hint]:
        """Return copies of the hints, reworded to name claims instead of PersistentVolumes and mount pods.

        Hints that duplicate one of `findings` are omitted.
        """
        labeled = []
        for hint in hints:
            text, claim = hint.text, self.claim(hint)
            if claim and hint.cause == "quota-nearly-full" and not self.unread:
                continue
            if claim:
                text = text.replace(f"PersistentVolume {hint.persistent_volume}", f"claim {claim.label}")
            if (match := _MOUNT.match(text)) and (label := self.mount(match[1])):
                text = f"The mount of {label}{text[match.end() :]}"
            labeled.append(copy.copy(hint))
            labeled[-1].text = text
        return labeled


async def kubernetes_info(visit: Visit) -> KubernetesInfo:
    """Return the Kubernetes information that the visitor may see. Errors are recorded in `unread`, not raised."""
    if visit.kubernetes is None or not visit.has([Role.OPERATOR]):
        return KubernetesInfo()
    try:
        await visit.kubernetes.wake(_OTHER_PAGES_TIMEOUT_S)
        return KubernetesInfo(*await _survey(visit, visit.kubernetes))
    except ClientError as error:
        return KubernetesInfo(None, {"Kubernetes": str(error)})


async def kubernetes(visit: Visit) -> dict[str, Any]:
    observer, query = visit.kubernetes, visit.query
    if observer is None:
        raise ClientError("this page needs `keelfs cluster dashboard --kubernetes`", exit_code=ExitCode.NO_VOLUME)
    if not visit.has([Role.OPERATOR]):
        message = "this page shows the pods of all namespaces, so it needs the role operator"
        raise ClientError(message, exit_code=ExitCode.DENIED, errno=errno.EACCES)
    await observer.wake()
    survey, unread = await _survey(visit, observer)
    filters = query.text("namespace"), query.text("search").lower(), query.text("problem")
    selected = {name: survey.select(name, *filters) for name in TABLES}
    table = query.text("table") if query.text("table") in TABLES else "pods"
    page = min(max(query.number("page"), 1), _PAGE_MAX)
    offset = (page - 1) * ROWS_SHOWN
    return {
        "survey": survey,
        "unread": unread,
        "findings": survey.findings(filters[0]),
        "namespace": filters[0],
        "filtered": any(filters),
        "totals": {name: len(rows) for name, rows in selected.items()},
        "table": table,
        "rows": selected[table][offset : offset + ROWS_SHOWN],
        "page": page,
        "offset": offset,
        "shows_paths": visit.has(()),
    }


async def _survey(visit: Visit, observer: KubernetesObserver) -> tuple[Survey, dict[str, str]]:
    """The survey of Kubernetes, and the sources that could not be read, each with the reason."""
    unread = {"Kubernetes": observer.error} if observer.error else {}
    limits: list[pb.Limit] = []
    try:
        async with asyncio.timeout(_LIMITS_S):
            limits = await visit.ask(questions.NEARLY_FULL)
    except (ClientError, TimeoutError) as error:
        unread["the usage of claims"] = str(error) or "the servers did not answer in time"
    return observer.survey(frozenset(map(limit_of, limits))), unread


def limit_of(limit: pb.Limit) -> Limit:
    """Convert the servers' report of a nearly full limit to a `Limit`.

    The exact usage is omitted, because limits are the key of cached surveys, and every change would cause a cache miss.
    """
    fullness = Fullness(Meter(limit.bytes, limit.bytes_max), Meter(limit.inodes, limit.inodes_max))
    reached = fullness.reached
    of_inodes = reached.of_inodes if reached else fullness.inodes.share > fullness.bytes.share
    path = _path_text(limit.path) if limit.path else None
    return Limit(limit.volume, path, limit.persistent_volume, "inodes" if of_inodes else "bytes", reached is not None)


def _path_text(path: bytes) -> str:
    return path.strip(b"/").decode(errors="replace")
