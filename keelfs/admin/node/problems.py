"""What can be wrong with a cluster. `keelfs status`, `top`, the doctor and the dashboard all show these same records."""

from __future__ import annotations

import enum
from dataclasses import dataclass


class ProblemKind(enum.StrEnum):
    """The values appear in JSON (docs/reference/json.md)."""

    NO_LEADER = "no-leader"
    NO_MAJORITY = "no-majority"
    NODE_SILENT = "node-silent"
    NODE_MOVED = "node-moved"
    NODE_WRONG_DATA = "node-wrong-data"
    NODE_DISCONNECTED = "node-disconnected"
    NODE_BEHIND = "node-behind"
    NODE_READ_ONLY = "node-read-only"
    NODE_WITHOUT_VOTE = "node-without-vote"
    VOLUME_DAMAGED = "volume-damaged"
    STORE_LOST = "store-lost"
    BACKUP_MISSING = "backup-missing"
    REHEARSAL_FAILED = "rehearsal-failed"
    CERTIFICATE_EXPIRING = "certificate-expiring"
    CLOCK_WRONG = "clock-wrong"
    CLOCK_JUMPED = "clock-jumped"
    LEADER_STALLED = "leader-stalled"
    CATALOG_BEHIND = "catalog-behind"
    DELETIONS_HELD = "deletions-held"
    MIRROR_BEHIND = "mirror-behind"
    MIRROR_LACKS_GROUP = "mirror-lacks-group"


@dataclass(frozen=True, slots=True)
class Problem:
    """A problem of a cluster. `subject` names a node, volume or client, or is empty. `text` says what is wrong, and `advice`
    what to do. Both start in lower case and have no full stop; commands in them stand between backticks."""

    kind: ProblemKind
    subject: str
    text: str
    advice: str

    def __str__(self) -> str:
        return f"{self.text}; {self.advice}"
