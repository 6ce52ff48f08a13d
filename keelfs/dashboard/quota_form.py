"""The actions that change and remove a quota. The query names a directory by `path`, or an owner by `kind` and `number`."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from keelfs.admin.volume import quota_view
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.wording import size_text
from keelfs.core.space.fullness import QuotaState
from keelfs.dashboard import questions
from keelfs.dashboard.advice import sentence
from keelfs.dashboard.visit import FormFields, Visit, place_text
from keelfs.protos import admin_pb2
from keelfs.rpc.admin_client import AdminClient

#: The fields of `Limits` that the form has, with their labels.
FIELDS: Final = (
    ("bytes", "Size, such as 500GiB"),
    ("soft_bytes", "Soft limit on bytes"),
    ("inodes", "Inodes, such as 2M"),
    ("soft_inodes", "Soft limit on inodes"),
    ("grace_s", "Grace period, such as 7d"),
)
_SIZE_UNITS: Final = {f"{prefix}iB": 1024**power for power, prefix in enumerate("KMGTP", 1)} | {"B": 1}
_TIME_UNITS: Final = {"d": 86400, "h": 3600, "s": 1}
_usage_error: Final = partial(ClientError, exit_code=ExitCode.USAGE)


def _account(query: FormFields) -> admin_pb2.QuotaAccount:
    if (kind := query.number("kind")) >= len(quota_view.KINDS):
        raise _usage_error("a quota is for a directory, a user or a group")
    if not kind:
        return admin_pb2.QuotaAccount(volume=query.text("volume"), raw_path=query.raw("path"))
    return admin_pb2.QuotaAccount(
        volume=query.text("volume"), kind=admin_pb2.QuotaKind.ValueType(kind), number=query.number("number")
    )


def whose(query: FormFields) -> str:
    account = _account(query)
    if account.kind:
        return f"{quota_view.owner_name(account.kind, account.number)} in volume {account.volume}"
    return place_text(account.volume, account.raw_path)


async def present(visit: Visit) -> dict[str, Any]:
    """Return the quota as it is now, and the texts with which the form's fields begin."""
    account = _account(visit.query)
    quota = await visit.ask(questions.QUOTA, account.volume, account.kind, account.number, account.raw_path)
    limits = quota.limits
    shown = {name: _exact(getattr(limits, name), _SIZE_UNITS) for name in ("bytes", "soft_bytes")}
    shown |= {name: str(getattr(limits, name) or "") for name in ("inodes", "soft_inodes")}
    shown["grace_s"] = (_exact(limits.grace_s, _TIME_UNITS) or "0") if quota.HasField("limits") else ""
    return {"quota": quota, "shown": shown}


def _exact(number: int, units: dict[str, int]) -> str:
    """Write a number in the largest unit that divides it, or return "" for 0."""
    unit = max((unit for unit in units if not number % units[unit]), key=units.__getitem__)
    return f"{number // units[unit]}{unit}" if number else ""


def change(client: AdminClient, query: FormFields, form: FormFields) -> str:
    # Send only what the visitor has edited, so that a form that was open for long undoes nobody's change.
    typed = {name: form.text(name) for name, _ in FIELDS if form.text(name) != form.text(f"shown_{name}")}
    if not typed:
        raise _usage_error("no limit was changed")
    if typed.get("grace_s") == "":
        raise _usage_error("give a grace period, such as 7d; with 0, a soft limit acts as a hard one")
    edits = {name: text or "0" for name, text in typed.items()}
    quota = client.set_quota(quota_view.set_request(_account(query), edits, _usage_error))
    note = quota_view.leases_note(quota)
    return f"The quota of {whose(query)} {_allowance(quota)}.{note and f' {sentence(note)}'}"


def remove(client: AdminClient, query: FormFields, _: FormFields) -> str:
    quota = client.set_quota(admin_pb2.SetQuotaRequest(account=_account(query), unset=True))
    default = f" The default quota {_allowance(quota)}." if quota.inherited else ""
    return f"The quota of {whose(query)} is removed.{default}"


def _allowance(quota: admin_pb2.Quota) -> str:
    fullness = quota_view.fullness(quota)
    if fullness.state is QuotaState.NO_LIMITS:
        return "now has no limits"
    size, inodes, _ = fullness
    limits = []
    for kind, bytes_max, inodes_max in (("hard", size.hard, inodes.hard), ("soft", size.soft, inodes.soft)):
        if amounts := [size_text(bytes_max)] * bool(bytes_max) + [f"{inodes_max:,} inodes"] * bool(inodes_max):
            limits.append(f"a {kind} limit of {' and '.join(amounts)}")
    return f"now has {', and '.join(limits)}"
