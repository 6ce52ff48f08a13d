"""Rules for an object store."""

from __future__ import annotations

from typing import Final

from keelfs.admin.doctor import facts
from keelfs.admin.doctor.rules.cluster import offset_text
from keelfs.admin.doctor.rules.machine import SET_CLOCK
from keelfs.admin.doctor.verdict import Verdicts, ok, problem, skipped, warning
from keelfs.base.wording import duration_text

IF_FAILED: Final = (
    "check that the store is running, that this machine reaches it, and the credentials (with presigned URLs: the servers'); "
    "if it has another address now: keelfs volume set URL --store NEW"
)
_LATENCY_MAX_S: Final = 0.2
_OFFSET_MAX_S: Final = 60.0
_S3_OFFSET_MAX_S: Final = 900.0  # beyond it, S3 answers RequestTimeTooSkewed
_TESTED: Final = {
    "write": "a probe object was written, read and deleted",
    "read": "it can be read; writing was not tried, because mounts like this one only read there",
    "presigned": "the leader signs URLs, and the store accepts them; writing was not tried",
}


def access(fact: facts.StoreFacts) -> Verdicts:
    if fact.foreign:
        yield problem(fact.foreign, "mount with -o ro; or, if that cluster no longer exists: keelfs volume claim URL")
    else:
        yield ok(_TESTED[fact.tested])


def latency(fact: facts.StoreFacts) -> Verdicts:
    text = f"a small request takes {duration_text(fact.latency_s)}"
    if fact.latency_s > _LATENCY_MAX_S:
        yield warning(text, "check the store's load; use a store in this region, or a larger --cache-size")
    else:
        yield ok(text)


def policies(fact: facts.StorePolicies) -> Verdicts:
    for finding in fact.findings:
        text, _, advice = finding.text.rpartition(". ")
        if finding.is_unknown:
            yield skipped(finding.text)
        else:
            yield problem(text, advice) if finding.is_fatal else warning(text, advice)
    if not fact.findings:
        yield ok("no lifecycle rule deletes or archives its objects, and it is not public")


def clock(fact: facts.StoreClock) -> Verdicts:
    min_offset_s = abs(fact.ahead_s) - fact.error_s
    text = offset_text(fact.ahead_s)
    if min_offset_s > _S3_OFFSET_MAX_S:
        yield problem(f"{text}; S3 refuses signatures that are 15 minutes off", SET_CLOCK)
    elif min_offset_s > _OFFSET_MAX_S:
        yield warning(text, SET_CLOCK)
    else:
        yield ok(text if min_offset_s > 0 else "its clock agrees with this machine's")
