"""`keelfs policy`: rules that remove the old files of a directory, or move them to another storage class."""

from __future__ import annotations

import os
import re
from contextlib import closing, suppress
from functools import partial
from typing import Annotated, Any, Final

import typer

from keelfs.base.console import confirm, emit_fields, emit_json, emit_table, say, show
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.owner_names import GROUPS, USERS
from keelfs.base.printable import plain
from keelfs.base.quantity import parse_age, parse_large_size, parse_size
from keelfs.base.wording import age_text, counted, second_text, size_text
from keelfs.cli.commands import junction
from keelfs.cli.commands.shared_options import AdminOption, JsonOption
from keelfs.config.target import volume_path
from keelfs.core.errors import FsError
from keelfs.core.lifecycle import amounts, rules
from keelfs.protocol.file_calls import FileCalls
from keelfs.protos import policy_pb2
from keelfs.rpc.mount_client import calls_for

_EXAMPLES: Final = 10
_DELAY_SHOWN_S: Final = 3600

_PathArgument = Annotated[str, typer.Argument(metavar="PATH|URL", help="A path on a mount, or keel://host[:port]/volume/path.")]
_YesOption = Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")]
_DryRunOption = Annotated[bool, typer.Option("--dry-run", help="List all files that would be due, and change nothing.")]


def set_policy(
    target: _PathArgument,
    words: Annotated[
        list[str],
        typer.Argument(
            metavar="RULE...",
            help="remove or move=CLASS, with the conditions unused=, unmodified=, keep=, name=, larger=, smaller=, user= and "
            "group=; write=CLASS; or exempt. move= and write= are experimental. For example: remove unused=30d",
        ),
    ],
    yes: _YesOption = False,
    dry_run: _DryRunOption = False,
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Set or replace the policy of a directory, after showing what it would do."""
    _change(target, policy_text(words), admin_at, yes=yes, dry_run=dry_run, as_json=as_json)


def remove_policy(
    target: _PathArgument,
    yes: _YesOption = False,
    dry_run: _DryRunOption = False,
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Remove the policy of a directory, after showing what the inherited policy would do there."""
    _change(target, "", admin_at, yes=yes, dry_run=dry_run, as_json=as_json)


def show_policy(target: _PathArgument = ".", admin_at: AdminOption = "", as_json: JsonOption = False) -> None:
    """Show the policy that applies to a path, and its last pass."""
    url, path = volume_path(target)
    with closing(calls_for(target, admin_at)) as client:
        policies = client.policies(url.volume, path, nearest=True)
    if as_json:
        emit_json(_policy_json(policies[0]) if policies else None)
    elif policies:
        emit_fields(_fields(policies[0]))
    else:
        show(f"no policy applies to {target}")


def list_policies(target: _PathArgument = ".", admin_at: AdminOption = "", as_json: JsonOption = False) -> None:
    """List the policies at and below a directory."""
    url, path = volume_path(target)
    with closing(calls_for(target, admin_at)) as client:
        policies = client.policies(url.volume, path)
        _report_junctions(client, url.volume, path)
    if as_json:
        emit_json([_policy_json(policy) for policy in policies])
        return
    rows = [(_path(policy.path), policy.policy, _outcome(policy)) for policy in policies]
    emit_table("", ("directory", "policy", "last pass"), rows)


def run_policies(target: _PathArgument, admin_at: AdminOption = "", as_json: JsonOption = False) -> None:
    """Run the policies at and below a directory now, and wait for them."""
    from keelfs.rpc.admin_client import cluster_client  # slow to import

    url, path = volume_path(target)
    with cluster_client(str(url), admin_at, target) as client:
        client.run_policies(url.volume, path)
        policies = client.policies(url.volume, path)
        nearest_paths = [policy.path for policy in client.policies(url.volume, path, nearest=True)]
        _report_junctions(client, url.volume, path)
    if nearest_paths and nearest_paths[0] not in [policy.path for policy in policies]:
        say(f"the policy of {_path(nearest_paths[0])} applies here too, but has not run; name that directory to run it")
    if not policies:
        raise ClientError(f"no policy is set at or below {target}")
    if as_json:
        emit_json([_policy_json(policy) for policy in policies])
    else:
        emit_fields(field for policy in policies for field in _fields(policy))
    if failed := sum(bool(policy.last_pass.failure) or not policy.HasField("last_pass") for policy in policies):
        message = f"{counted(failed, 'policy has', 'policies have')} not finished; `keelfs policy show` has the last pass"
        raise ClientError(message, exit_code=ExitCode.PARTIAL)


def expiring(
    target: _PathArgument = ".",
    within: Annotated[str, typer.Option(metavar="DURATION", help="How far to look ahead.")] = "7d",
    user: Annotated[str, typer.Option(help="Only the files of this user.", show_default="all")] = "",
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """List the files that policies will remove soon, unless they are used or changed first."""
    within_s = 0 if within == "0" else parse_age(within)
    url, path = volume_path(target)
    uid = USERS.number(user) if user else None
    request = policy_pb2.PreviewRequest(volume=url.volume, path=path, within_s=within_s)
    records, count, size = [], 0, 0
    with closing(calls_for(target, admin_at)) as client:
        for page in client.preview_policy(request):
            for file in (due_file for due_file in page.files if uid in (None, due_file.uid)):
                count += 1
                size += file.size
                if as_json:
                    records.append(_file_json(file))
                else:
                    show(_line(file))
            _report_refusals(page)
            if page.unreadable:
                say(f"this leaves out {counted(page.unreadable, 'directory', 'directories')} that you may not read")
        _report_junctions(client, url.volume, path)
    if as_json:
        emit_json(records)
    else:
        say(f"{counted(count, 'file', 'files')} ({size_text(size)}) will expire within {within}")


def policy_text(words: list[str]) -> str:
    """Turn arguments into a policy, with numbers for users and groups. Each action starts a rule. Raises ClientError."""

    def with_numeric_id(match: re.Match[str]) -> str:
        return f"{match[1]}={(USERS if match[1] == 'user' else GROUPS).number(match[2])}"

    # Keywords may have any letter case. Their values, such as patterns and storage classes, keep theirs.
    text = re.sub(r"(?<![^\s;])[A-Za-z]+", lambda keyword: keyword[0].lower(), " ".join(words))
    text = re.sub(r"\s(?=remove\b|exempt\b|move=|write=)", ";", text)
    text = re.sub(r"(?<=\s)(unused|unmodified|larger|smaller)=([^\s;]+)", _stored_amount, text)
    try:
        policy = rules.parse(re.sub(r"(?<=\s)(user|group)=([^\s;]+)", with_numeric_id, text))
    except FsError as error:
        raise ClientError(error.detail, exit_code=ExitCode.USAGE) from error
    return policy.text


def _stored_amount(condition: re.Match[str]) -> str:
    """Spell a size or an age as the state can store it: `unused=2w` becomes `unused=14d`."""
    name, typed = condition.groups()
    error = partial(ClientError, exit_code=ExitCode.USAGE)
    if name in ("unused", "unmodified"):
        read, value = amounts.age_s, parse_age(typed, error)
        spelled = next(f"{value // seconds}{unit}" for unit, seconds in amounts.AGE_UNITS_S.items() if value % seconds == 0)
    else:
        read, value = amounts.size, (parse_large_size if name == "larger" else parse_size)(typed, error)
        spelled = f"{value}B"
    with suppress(FsError):
        if read(typed) == value:
            return condition[0]
    return f"{name}={spelled}"


def _change(target: str, text: str, admin_at: str, *, yes: bool, dry_run: bool, as_json: bool) -> None:
    """Preview the policy `text`, and then set it. An empty `text` removes the policy."""
    from keelfs.rpc.admin_client import cluster_client  # slow to import

    url, path = volume_path(target)
    request = policy_pb2.PreviewRequest(volume=url.volume, path=path, policy=text, files_max=None if dry_run else _EXAMPLES)
    records, last_page = [], policy_pb2.PreviewPage()
    with cluster_client(str(url), admin_at, target) as client:
        for last_page in client.preview_policy(request):
            for file in last_page.files:
                if as_json:
                    records.append(_file_json(file))
                else:
                    show(_line(file))
        _report_totals(last_page, is_truncated=not dry_run)
        _report_refusals(last_page)
        for old in client.policies(url.volume, path, nearest=True):
            _report_dropped_rules(old, text)
        _report_junctions(client, url.volume, path)
        if not dry_run:
            if not yes and (text or last_page.totals):
                confirm(f"Set this policy on {target}: {text}?" if text else f"Apply these inherited rules to {target}?")
            client.set_policy(url.volume, path, text, last_page.ino)
            say(f"the policy of {target} is {'set' if text else 'removed'}")
    if as_json:
        totals = [{"rule": total.rule, "files": total.files, "bytes": total.bytes} for total in last_page.totals]
        emit_json({"policy": text or None, "changed": not dry_run, "due": totals, "files": records})


def _report_totals(last_page: policy_pb2.PreviewPage, *, is_truncated: bool) -> None:
    if is_truncated and (unlisted := sum(total.files for total in last_page.totals) - _EXAMPLES) > 0:
        say(f"and {unlisted} more; --dry-run lists all")
    for total in last_page.totals:
        say(f"{total.rule}: due now for {counted(total.files, 'file', 'files')} ({size_text(total.bytes)})")
    if nested := last_page.nested_policies:
        say(f"this leaves out {counted(nested, 'directory', 'directories')} with other policies; see `keelfs policy list`")


def _report_refusals(page: policy_pb2.PreviewPage) -> None:
    for entry in page.refused:
        say(f"keep= refuses {_path(entry.path)}: {entry.why}")


def _report_dropped_rules(old: policy_pb2.PolicyInfo, text: str) -> None:
    """Print the rules that a new policy drops, because users may expect `policy set` to add to the existing rules."""
    if dropped := [rule for rule in old.policy.split("; ") if rule not in text.split("; ")]:
        say(f"with this change, these rules of {_path(old.path)} no longer apply here: {'; '.join(dropped)}")


def _report_junctions(client: FileCalls, volume: str, path: bytes) -> None:
    if attached := junction.below(client, volume, path, cross=False):
        say(f"this leaves out {counted(len(attached), 'attached volume', 'attached volumes')}; see `keelfs volume junctions`")


def _path(path: bytes) -> str:
    return plain(os.fsdecode(path))


def _line(file: policy_pb2.DueFile) -> str:
    due = f"in {age_text(file.in_s)}" if file.in_s else "now"
    return f"{due:<14}  {USERS.name(file.uid):<8}  {size_text(file.size):>10}  {_path(file.path)}  ({file.rule})"


def _file_json(file: policy_pb2.DueFile) -> dict[str, Any]:
    return {"path": file.path, "uid": file.uid, "size": file.size, "rule": file.rule, "in_s": file.in_s}


def _last_pass_text(info: policy_pb2.PolicyInfo) -> str:
    ended = second_text(info.last_pass.ended_ns // 10**9) if info.HasField("last_pass") else "none by this leader"
    return f"{ended}; one is running" if info.running else ended


def _outcome(info: policy_pb2.PolicyInfo) -> str:
    return "failed" if info.last_pass.failure else _last_pass_text(info) + "; refused entries" * bool(info.last_pass.refused)


def _fields(info: policy_pb2.PolicyInfo) -> list[tuple[str, str]]:
    last = info.last_pass
    delay = f"by up to {age_text(info.delay_s)}, because the cluster was down or its clock has jumped"
    fields = {
        "directory": _path(info.path),
        "policy": info.policy,
        "delayed": delay if info.delay_s >= _DELAY_SHOWN_S else "",
        "last pass": _last_pass_text(info),
        "removed": f"{last.removed} ({size_text(last.removed_bytes)})" if last.has_counts else "",
        "due to move": str(last.due_to_move or ""),
        "moved": size_text(last.moved_bytes) if last.due_to_move else "",
        "not moved": "; ".join(f"{size_text(size)}: {reason}" for reason, size in sorted(last.not_moved.items())),
        "skipped": ", ".join(f"{count} {reason.replace('_', ' ')}" for reason, count in sorted(last.skipped.items())),
        "failure": last.failure,
    }
    kept_rows = [("also kept", f"{count} {reason}") for reason, count in sorted(last.also_kept.items())]
    refused_rows = [("refused", f"{_path(entry.path)}: {entry.why}") for entry in last.refused]
    return [(name, value) for name, value in fields.items() if value] + kept_rows + refused_rows


def _policy_json(info: policy_pb2.PolicyInfo) -> dict[str, Any]:
    """Return a policy as JSON (schema in docs/reference/json.md)."""
    last = info.last_pass
    counts = {name: getattr(last, name) for name in ("removed", "removed_bytes", "due_to_move", "moved_bytes")}
    counts["not_moved"] = dict(sorted(last.not_moved.items()))
    counts["skipped"] = dict(sorted(last.skipped.items()))
    counts["also_kept"] = dict(sorted(last.also_kept.items()))
    counts["refused"] = [{"path": entry.path, "why": entry.why} for entry in last.refused]
    pass_json = {"ended_ns": last.ended_ns, "failure": last.failure} | (counts if last.has_counts else dict.fromkeys(counts))
    return {
        "path": info.path,
        "policy": info.policy,
        "delay_s": info.delay_s,
        "running": info.running,
        "last_pass": pass_json if info.HasField("last_pass") else None,
    }
