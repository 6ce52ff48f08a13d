"""`keelfs grant add|list|show|revoke`: who may do what (docs/concepts/grants.md)."""

from __future__ import annotations

import dataclasses
import datetime
import errno
import itertools
import math
import os
import time
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import asdict
from functools import partial
from typing import Annotated, Any

import typer

from keelfs.admin.node import all_groups, revoking
from keelfs.admin_client import AdminClient, asked
from keelfs.base.console import emit_json, emit_table, fields_of, say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.quantity import parse_duration
from keelfs.base.wording import counted
from keelfs.cli.command import Group
from keelfs.cli.commands import junction
from keelfs.cli.commands.grant_terms import TermOptions
from keelfs.cli.commands.shared_options import AdminOption, CrossOption, JsonOption, ServerArgument
from keelfs.cli.commands.status import show_sessions
from keelfs.client.volume_url import SCHEME
from keelfs.config.target import is_path, volume_path
from keelfs.core.access import grant as grants
from keelfs.core.access.grant import ALL_VOLUMES, Grant, Mode, Role
from keelfs.protos import admin_pb2

NameArgument = Annotated[str, typer.Argument(help="Name in the client's certificate; node:NAME for a node of a mirror.")]
TargetArgument = Annotated[
    str, typer.Argument(help="A directory, as keel://host[:port]/volume[/path] or a path on a mount; or a server.")
]
AllVolumesOption = Annotated[bool, typer.Option("--all-volumes", help="The mount grant is for every volume of the server.")]


def add(
    name: NameArgument,
    target: TargetArgument = "",
    role: Annotated[Role, typer.Option(help="All roles but mount apply to the whole cluster.")] = Role.MOUNT,
    *,
    terms: Group[TermOptions],
    quotas: Annotated[bool, typer.Option("--quotas", help="May set quotas and policies below its directory.")] = False,
    sessions: Annotated[int, typer.Option(min=0, help="Most sessions at a time; 0 = the server's default.")] = 0,
    expires: Annotated[str, typer.Option(help="A duration such as 30d, or a date such as 2030-01-31 (UTC).")] = "",
    all_volumes: AllVolumesOption = False,
    replace: Annotated[bool, typer.Option("--replace", help="Drop the options of the old grant that are not given.")] = False,
    cross: CrossOption = False,
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Give a name a role, or the right to mount a directory. This replaces its grant for the same role and directory."""
    volume, path = _place(target, role, all_volumes)
    expires_s = expiry(expires, time.time()) if expires else 0
    grant = terms.applied_to(Grant(name, role, volume, path, quotas=quotas, sessions=sessions, expires_s=expires_s))
    with asked(target, admin_at) as client:
        attached = junction.below(client, volume, path, cross=cross) if volume not in ("", ALL_VOLUMES) else []
        derived = [dataclasses.replace(grant, volume=one.volume, path=b"") for one in attached if cross]
        if not replace:
            held = [*map(grants.decode, client.grants(name).grants_json)]
            for one in (grant, *derived):
                require_nothing_lost(held, one, is_attached=one is not grant)
        calls = [partial(client.add_grant, grants.encode(one)) for one in (grant, *derived)]
        reply, *others = (revoking.despite_full_disks(client, call) for call in calls)
        if any(one.replaced for one in (reply, *others)):  # the new terms may be narrower
            revoking.warn_unless_copied(client, "the change of the grant")
    if as_json:
        emit_json(describe(grant) | {"replaced": reply.replaced} | ({"derived": [*map(describe, derived)]} if cross else {}))
    else:
        say("replaced the grant" if reply.replaced else "added the grant")
        _show([grant, *derived])
    junction.say_stops("the grant", [] if cross else attached)
    for warning in dict.fromkeys(warning for one in (reply, *others) for warning in one.warnings):
        say(f"warning: {warning}")


def list_grants(server: ServerArgument = "", admin_at: AdminOption = "", as_json: JsonOption = False) -> None:
    """List all grants."""
    with asked(server, admin_at) as client:
        found = list(map(grants.decode, client.grants().grants_json))
    if as_json:
        emit_json(list(map(describe, found)))
    else:
        _show(found)


def show(name: NameArgument, server: ServerArgument = "", admin_at: AdminOption = "", as_json: JsonOption = False) -> None:
    """Show the grants and sessions of a name. Every client may show its own."""
    with asked(server, admin_at) as client:
        reply = client.grants(name)
        others = _other_sessions(client, name, reply.other_groups)
    reply.sessions.extend(others.value)
    found = list(map(grants.decode, reply.grants_json))
    if as_json:
        sessions = [fields_of(one) for one in reply.sessions]
        emit_json({"name": name, "grants": list(map(describe, found)), "sessions": sessions})
    else:
        _show(found)
        show_sessions(reply.sessions)
    others.require_all("sessions")


def _other_sessions(
    client: AdminClient, name: str, groups: Sequence[admin_pb2.RaftGroup]
) -> all_groups.Gathered[list[admin_pb2.SessionStatus]]:
    try:
        found = all_groups.ask_leaders(groups, lambda at: closing(client.elsewhere(at)), lambda one: one.grants(name).sessions)
    except ClientError as error:
        return all_groups.Gathered([], {one.number: error for one in groups})
    return all_groups.Gathered([one for listed in found.value.values() for one in listed], found.missing)


def revoke(
    name: NameArgument,
    target: TargetArgument = "",
    role: Annotated[Role | None, typer.Option(help="Revoke only this role.")] = None,
    all_volumes: AllVolumesOption = False,
    force: Annotated[bool, typer.Option("--force", help="Revoke even the last administrator.")] = False,
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Revoke the grant for a directory or, if TARGET is a server, all grants of a name. Their sessions end within seconds."""
    request = admin_pb2.RevokeGrantRequest(name=name, force=force)
    if role is not None or all_volumes or _is_directory(target):
        request.role = role = role or Role.MOUNT
        request.volume, request.path = _place(target, role, all_volumes)
    with asked(target, admin_at) as client:
        try:
            gone = _revoke(client, request)
        except ClientError as error:
            if error.errno == errno.ENOENT:  # `add` has followed a junction in the path
                junction.require_no_junction(client, request.volume, request.path)
            raise
        revoking.warn_unless_copied(client, "the revocation")
        left = 0
        with suppress(ClientError):  # the caller may have revoked its own role
            left = len(client.grants(name).grants_json)
    if as_json:
        emit_json(list(map(describe, gone)))
    elif not gone:
        say(f"{name} has no such grant now; an attempt that got no answer may have revoked it")
    else:
        say(f"revoked {counted(len(gone), 'grant', 'grants')}")
        _show(gone)
    if left:
        say(f"{name} still has {counted(left, 'grant', 'grants')}, also for its tokens; to revoke all, name only the server")


def _revoke(client: AdminClient, request: admin_pb2.RevokeGrantRequest) -> list[Grant]:
    """Revoke grants, and return them. The list is empty if they were gone after an attempt with an unknown outcome."""
    attempts = itertools.count()

    def attempt() -> list[Grant]:
        is_repeated = next(attempts) > 0
        try:
            return list(map(grants.decode, client.revoke_grant(request)))
        except ClientError as error:
            if is_repeated and error.errno == errno.ENOENT:
                return []
            raise

    return revoking.despite_full_disks(client, attempt)


def require_nothing_lost(existing: Iterable[Grant], new: Grant, *, is_attached: bool = False) -> None:
    """Raise a usage error if the new grant omits an option of the old one: a forgotten option must not widen access."""
    given = _options(new)
    old = next((_options(one) for one in existing if one.subject == new.subject), {})
    if lost := " ".join(f"{option} {value}".strip() for option, value in old.items() if option not in given):
        where, remedy = (f" for volume {new.volume}", "leave out --cross-junctions") if is_attached else ("", "add that")
        why = f"the existing grant of {new.name}{where} would lose `{lost}`; {remedy} to keep it, or give --replace to drop it"
        raise ClientError(why, exit_code=ExitCode.USAGE)


def _options(grant: Grant) -> dict[str, object]:
    """The options of `grant add` that differ from their defaults."""
    users, groups = (",".join(map(str, numbers)) for numbers in (grant.users, grant.groups))
    options = (
        (grant.mode is not Mode.READ_WRITE, "--mode", grant.mode),
        (grant.squash, "--as", f"{users}:{groups}"),
        (users and not grant.squash, "--users", f"{users} --groups {groups}"),
        (grant.quotas, "--quotas", ""),
        (grant.snapshots, "--snapshots", ""),
        (grant.sessions, "--sessions", grant.sessions),
        (grant.networks, "--from", " --from ".join(grant.networks)),
        (grant.expires_s, "--expires", time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(grant.expires_s))),
    )
    return {option: value for applies, option, value in options if applies}


def _is_directory(target: str) -> bool:
    if target.startswith(SCHEME):
        return "/" in target.removeprefix(SCHEME).rstrip("/")
    return is_path(target)


def _place(target: str, role: Role, all_volumes: bool) -> tuple[str, bytes]:
    """The volume and path of a grant. A grant must never be wider than its command line suggests."""
    if role is Role.MOUNT and not all_volumes:
        if not _is_directory(target):
            why = "name a directory, such as keel://host/volume/path, or give --all-volumes or another --role"
            raise ClientError(why, exit_code=ExitCode.USAGE)
        url, path = volume_path(target)
        return url.volume, path
    if _is_directory(target):
        what = "--all-volumes" if all_volumes else f"the role {role}"
        raise ClientError(f"{what} applies to the whole cluster; name a server, not a directory", exit_code=ExitCode.USAGE)
    return ALL_VOLUMES if all_volumes else "", b""


def expiry(text: str, now_s: float) -> int:
    """A duration from now, or an ISO 8601 date, as seconds since the epoch. Raises a usage error."""
    try:
        moment = datetime.datetime.fromisoformat(text)
        at_s = moment.replace(tzinfo=moment.tzinfo or datetime.UTC).timestamp()
    except ValueError:
        if "-" in text:
            raise typer.BadParameter(f"{text!r} is not a date; write for example 2030-01-31 or 30d") from None
        at_s = now_s + parse_duration(text)
    if at_s <= now_s:
        raise typer.BadParameter(f"{text!r} is not in the future; leave out --expires for a grant that never expires")
    return math.ceil(at_s)


def describe(grant: Grant) -> dict[str, Any]:
    """A grant as JSON (schema in docs/reference/json.md)."""
    return asdict(grant) | {"expired": grant.has_expired(time.time())}


def _show(found: Sequence[Grant]) -> None:
    if found:
        emit_table("", ("name", "role", "directory", "mode", "terms"), map(_row, found))
    else:
        say("no grants")


def _row(grant: Grant) -> tuple[str, ...]:
    users, groups = (",".join(map(str, numbers)) for numbers in (grant.users, grant.groups))
    end = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(grant.expires_s))
    terms = (
        (users, f"as {users}:{groups}" if grant.squash else f"users {users}; groups {groups}"),
        (grant.quotas, "sets quotas"),
        (grant.snapshots, "changes snapshots"),
        (grant.sessions, counted(grant.sessions, "session", "sessions")),
        (grant.networks, f"from {','.join(grant.networks)}"),
        (grant.expires_s, f"expired {end}" if grant.has_expired(time.time()) else f"until {end}"),
    )
    place = f"{grant.volume}/{os.fsdecode(grant.path)}".rstrip("/") or "-"
    mode = grant.mode if grant.role in (Role.MOUNT, Role.MIRROR) else "-"
    return grant.name, grant.role, place, mode, "; ".join(text for applies, text in terms if applies)
