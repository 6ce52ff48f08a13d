"""The few changes that a visitor can make. Each has a page that asks for confirmation, and is one row of ACTIONS.

The query names the object, and the form holds what the visitor has typed.
"""

from __future__ import annotations

import json
import os
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple

from keelfs.admin.node import objections
from keelfs.base.errors import ClientError
from keelfs.core.access.grant import Role
from keelfs.dashboard import quota_form, trash
from keelfs.dashboard.snapshots import AdminDirectory
from keelfs.dashboard.visit import FormFields, Visit, place_text, url
from keelfs.rpc.admin_client import AdminClient


def _back_up(client: AdminClient, query: FormFields, _: FormFields) -> str:
    backup = client.run_backup(query.text("volume"))
    return f"Volume {backup.volume} is backed up as {backup.name}."


def _transfer(client: AdminClient, query: FormFields, _: FormFields) -> str:
    group, node = query.number("group") or 1, query.text("node")
    if against := objections.to_leader(objections.view_of(client), group, node):
        raise ClientError(f"{against[0]}. To transfer the leadership anyway, run `keelfs cluster transfer --force`")
    client.choose_leader(group, node)
    return f"{query.text('node')} leads now."


def _of_group(query: FormFields) -> str:
    return f" of Raft group {group}" if (group := query.number("group")) else ""


def _create_snapshot(client: AdminClient, query: FormFields, form: FormFields) -> str:
    AdminDirectory(client, query.text("volume"), query.raw("path")).run(
        lambda directory: directory.create(form.text("name").encode())
    )
    return f"The snapshot {form.text('name')} of {_directory(query)} is created."


def _delete_snapshot(client: AdminClient, query: FormFields, _: FormFields) -> str:
    AdminDirectory(client, query.text("volume"), query.raw("path")).run(
        lambda directory: directory.delete(query.raw("snapshot"))
    )
    return f"The snapshot {_snapshot(query)} is deleted."


def _restore_snapshot(client: AdminClient, query: FormFields, _: FormFields) -> str:
    report = json.loads(client.restore_snapshot(query.text("volume"), query.raw("path"), query.raw("snapshot")))
    undo = f" The snapshot {report['undo']} holds the previous state." if report["undo"] else ""
    warnings = "".join(f" Warning: {line}." for line in report["warnings"])
    return f"{report['restored']:,} restored and {report['removed']:,} removed.{undo}{warnings}"


def _snapshot(query: FormFields) -> str:
    return f"{os.fsdecode(query.raw('snapshot'))} of {_directory(query)}"


def _snapshots_page(query: FormFields) -> str:
    return url("/snapshots", volume=query.text("volume"), path=query.raw("path"))


def _quotas_page(query: FormFields) -> str:
    return url("/quotas", volume=query.text("volume"))


def _directory(query: FormFields) -> str:
    return place_text(query.text("volume"), query.raw("path"))


class Action(NamedTuple):
    title: str  # also the label of its button
    question: Callable[[FormFields], str]
    effect: str
    run: Callable[[AdminClient, FormFields, FormFields], str]  # returns what was done; raises ClientError
    back: Callable[[FormFields], str]  # the page that shows its effect
    roles: tuple[Role, ...] = ()  # the roles that are offered this action, besides administrators
    inputs: tuple[tuple[str, str], ...] = ()  # names and labels
    template: str = "action"
    gather: Callable[[Visit], Awaitable[dict[str, Any]]] | None = None  # what the confirmation shows; raises ClientError


ACTIONS: Final = {
    "backup": Action(
        "Back up now",
        lambda query: f"Back up the metadata of volume {query.text('volume')}?",
        "The leader keeps the present state as an earlier backup, and removes the oldest one if there are too many.",
        _back_up,
        lambda _: "/backups",
        (Role.OPERATOR,),
    ),
    "transfer": Action(
        "Make leader",
        lambda query: f"Make {query.text('node')} the leader{_of_group(query)}?",
        "Mounts wait for a moment while they reconnect. The activity statistics are reset.",
        _transfer,
        lambda _: "/nodes",
    ),
    "quota": Action(
        "Set quota",
        lambda query: f"Set the quota of {quota_form.whose(query)}?",
        "Programs get EDQUOT at a limit. They may exceed a soft limit for the grace period. Empty a field to remove its limit.",
        quota_form.change,
        _quotas_page,
        (Role.MOUNT,),
        quota_form.FIELDS,
        "quota_form",
        quota_form.present,
    ),
    "remove-quota": Action(
        "Remove quota",
        lambda query: f"Remove the quota of {quota_form.whose(query)}?",
        "This removes its hard and soft limits, and its budget in the trash. Other quotas still apply, also a default one.",
        quota_form.remove,
        _quotas_page,
        (Role.MOUNT,),
        template="quota_form",
        gather=quota_form.present,
    ),
    "restore": Action(
        "Restore",
        trash.question,
        trash.EFFECT,
        trash.restore,
        lambda query: url("/trash", volume=query.text("volume")),
        inputs=trash.INPUTS,
    ),
    "create-snapshot": Action(
        "Create snapshot",
        lambda query: f"Create a snapshot of {_directory(query)}?",
        "It copies nothing, and takes space only for what changes afterwards.",
        _create_snapshot,
        _snapshots_page,
        (Role.MOUNT,),
        (("name", "Name"),),
    ),
    "delete-snapshot": Action(
        "Delete snapshot",
        lambda query: f"Delete the snapshot {_snapshot(query)}?",
        "Data that exists only in this snapshot is lost permanently.",
        _delete_snapshot,
        _snapshots_page,
        (Role.MOUNT,),
    ),
    "restore-snapshot": Action(
        "Restore snapshot",
        lambda query: f"Restore the snapshot {_snapshot(query)}?",
        "It replaces the files that differ, and removes those that the snapshot lacks. Stop programs that write there first. "
        "An undo snapshot keeps the present state for a week.",
        _restore_snapshot,
        _snapshots_page,
    ),
}


def offered(visit: Visit) -> set[str]:
    """The actions whose buttons a visitor sees."""
    return {name for name, action in ACTIONS.items() if visit.may_act and visit.has(action.roles)}
