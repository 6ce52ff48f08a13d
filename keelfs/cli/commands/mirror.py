"""`keelfs mirror`: creates and shows mirrors of a cluster, makes them the owner, and copies data to their own stores."""

from __future__ import annotations

import json
import os
from contextlib import closing, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from keelfs.admin.node.problems import Level
from keelfs.admin_client import asked
from keelfs.base.console import confirm, emit_fields, emit_json, emit_table, fields_of, say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.log import configure_logs
from keelfs.base.quantity import parse_duration, parse_large_size
from keelfs.base.terminal import byte_progress
from keelfs.base.wording import size_text
from keelfs.cli.command import Group
from keelfs.cli.commands import watch
from keelfs.cli.commands.cluster.options import NO_NODE, DataOption, NodeAccess, NodeAddresses, asked_as, settings_of
from keelfs.cli.commands.shared_options import AdminOption, JsonOption, ServerArgument
from keelfs.config.settings import settings
from keelfs.config.target import server_admin_addresses
from keelfs.protos import changelog_pb2

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from keelfs.admin.node.node_settings import NodeSettings
    from keelfs.admin_client import AdminClient

LOST_SHOWN = 20
AdoptOption = Annotated[
    bool,
    typer.Option("--adopt", help="Use the objects that are in the store. The cluster that wrote them must no longer exist."),
]
OnlyOption = Annotated[
    list[str] | None,
    typer.Option(metavar="VOLUME[/DIRECTORY]", help="Copy only the data of this volume or directory. May be repeated."),
]

VolumeOption = Annotated[
    list[str] | None,
    typer.Option("--volume", metavar="VOLUME", help="Mirror only this volume (experimental). May be repeated."),
]


def _source_of(data: Path) -> str:
    """The administration addresses of the source of the mirror in this directory. Raises ClientError."""
    from keelfs.admin.node import node_directory

    at = node_directory.mirrored(data)
    if at is None:
        raise ClientError(f"{data} is not a mirror; give --source", exit_code=ExitCode.USAGE)
    return at.through or at.source


def create(
    data: DataOption,
    source: Annotated[str, typer.Option(help="Cluster to mirror, or a mirror of it: keel:// URL or host:port of a node.")] = "",
    at: Group[NodeAddresses] = NO_NODE,
    *,
    volume: VolumeOption = None,
    store: Annotated[str, typer.Option(help="Object store for the mirror's own copy of the data.")] = "",
    only: OnlyOption = None,
    adopt: AdoptOption = False,
    source_admin: Annotated[
        str, typer.Option(help="Address for administration of the source, if it is not its port + 1.")
    ] = "",
    replace: Annotated[bool, typer.Option("--replace", help="Rebuild an existing mirror. Its old directory is kept.")] = False,
    group: Annotated[int, typer.Option(hidden=True)] = 0,  # for servers: copy a Raft group that the source has added
    access: Group[NodeAccess],
) -> None:
    """Create a mirror. An empty directory becomes its first node, with a copy of the source's metadata."""
    from keelfs.admin.mirror import mirroring
    from keelfs.admin.node import node_directory
    from keelfs.admin.stores import mirror_store

    if group:
        made = settings_of(data, at, access)
        with asked_as(made, "", made.told_admin) as here:
            mirroring.add_group(here, data, made, group, partial(asked_as, made, ""), byte_progress)
        return
    if only and not store:
        raise ClientError("--only chooses the data for the mirror's own store; give --store", exit_code=ExitCode.USAGE)
    if not replace and not (at.name and at.client and (source or source_admin)):
        raise ClientError("give --source, --name and --listen", exit_code=ExitCode.USAGE)
    made = settings_of(data, at, access, server_admin_addresses(source, source_admin) if source or source_admin else ())
    from_there = source_admin or ("" if source else _source_of(data))
    with asked_as(made, source, from_there) as client:
        own = mirroring.OwnStore(store, mirror_store.choose(client, only or ()), adopt) if store else None
        how = (client, data, made, partial(asked_as, made, ""), byte_progress, own, volume or ())
        done = mirroring.renew(*how) if replace else mirroring.create(*how)
    if isinstance(done, mirroring.Renewed):
        _say_renewed(data, made, done)
    else:
        start = f"start it with: {node_directory.how_to_start(data)}"
        say(f"{data} is node {made.name}, the first of a mirror that begins at index {done}; {start}")


def _say_renewed(data: Path, made: NodeSettings, renewed: Any) -> None:
    from keelfs.admin.node import node_directory

    say(
        f"{data} is node {made.name}, the first of a mirror that begins at index {renewed.index}; what was there is in "
        f"{renewed.aside}, for you to remove; start the mirror with: {node_directory.how_to_start(data)}"
    )


def describe(reply: changelog_pb2.MirrorStatusReply) -> dict[str, Any]:
    """A mirror as JSON (schema in docs/reference/json.md)."""
    return fields_of(reply, "only_by_inode")


def _owner_fields(reply: changelog_pb2.MirrorStatusReply) -> list[tuple[str, object]]:
    """The status of a cluster that is not a mirror."""
    if reply.handing_over:
        return [("state", f"paused: {reply.trouble}")]
    if reply.replaced_by:
        return [
            ("state", "replaced; accepts no writes"),
            ("owner", f"{reply.replaced_by} (cluster {reply.replaced_by_cluster})"),
            ("the owner has", f"everything up to index {reply.replaced_at}; see: keelfs mirror lost"),
        ]
    fields: list[tuple[str, object]] = [("mirrors", "nothing; this cluster owns its data")]
    if reply.replaces:
        told = "accepts no writes" if reply.fenced else f"has not been notified yet: {reply.trouble}"
        told = "has handed its data over" if reply.former_store else told
        fields += [("epoch", reply.epoch), ("replaces", f"{reply.replaces}, which {told}")]
    return fields


def _state(reply: changelog_pb2.MirrorStatusReply) -> str:
    from keelfs.admin.node.mirror_health import at_mirror

    if not reply.trouble:
        return ", but ".join(["follows", *(problem.text for problem in at_mirror(reply) if problem.level is not Level.OK)])
    return f"{'halted' if reply.halted else 'cannot catch up' if reply.needs_copy else 'waits'}: {reply.trouble}"


def _behind(reply: changelog_pb2.MirrorStatusReply) -> str:
    entries = max(reply.source_index - reply.index, 0)
    known = f"{entries} log entries, {reply.lag_ms / 1000:g} s"
    if reply.source_index and not reply.trouble:
        return known
    return f"unknown; at least {known}" if entries else "unknown"


def status(server: ServerArgument = "", admin_at: AdminOption = "", as_json: JsonOption = False) -> None:
    """Show how far a mirror is behind its source. Elsewhere: which cluster owns the data."""
    from keelfs.admin.mirror import mirrored_groups

    with asked(server, admin_at) as client:
        found = mirrored_groups.standings(client)
    replies = {
        group: changelog_pb2.MirrorStatusReply(trouble=str(one)) if isinstance(one, ClientError) else one
        for group, one in found.items()
    }
    if as_json:
        each = [{"group": group, "answers": one is found[group], **describe(one)} for group, one in replies.items()]
        emit_json(describe(replies[1]) | ({"groups": each} if len(each) > 1 else {}))
    else:
        for group, one in replies.items():
            if one is found[group]:
                _show_status(one, [("Raft group", group)] if len(found) > 1 else [])
    if gaps := [*mirrored_groups.gaps(found), *sorted({reply.unfinished for reply in replies.values()} - {""})]:
        raise ClientError("\n".join(gaps), exit_code=ExitCode.PARTIAL)


def _show_status(reply: changelog_pb2.MirrorStatusReply, heading: list[tuple[str, object]]) -> None:
    if not reply.is_mirror:
        emit_fields(heading + _owner_fields(reply))
    else:
        emit_fields(
            (
                *heading,
                ("mirrors", f"{reply.source} (cluster {reply.source_cluster})"),
                *((("through", f"{reply.through}, a mirror of it"),) if reply.through else ()),
                *((("has", f"only {', '.join(reply.volumes)}"),) if reply.volumes else ()),
                ("index", reply.index),
                ("behind", _behind(reply)),
                ("contact", f"{reply.silent_ms / 1000:.1f} s ago" if reply.source_index else "not yet"),
                ("state", _state(reply)),
                *(_data(reply) if reply.store else ()),
                *(
                    (("deleted data", "the source no longer keeps it for this mirror, which was behind for too long"),)
                    if reply.lapsed
                    else ()
                ),
            )
        )


def _data(reply: changelog_pb2.MirrorStatusReply) -> Iterator[tuple[str, str]]:
    """The status of the mirror's own store."""
    yield "store", f"{reply.store}, for {', '.join(reply.only) or 'all volumes'}"
    come = (
        f"all up to index {reply.data_index}, {reply.data_lag_ms / 1000:g} s behind the rest" if reply.data_index else "not all"
    )
    yield "data there", come
    yield "pending", size_text(reply.pending_bytes)
    if reply.lost_blocks:
        yield "lost", f"{reply.lost_blocks} blocks are missing or damaged in the source's store, and missing here"
    if reply.data_trouble:
        yield "copying", reply.data_trouble


def set_store(
    store: Annotated[str, typer.Argument(metavar="STORE", help="A bucket or file:///...; none = use the source's store.")],
    server: ServerArgument = "",
    only: OnlyOption = None,
    adopt: AdoptOption = False,
    admin_at: AdminOption = "",
) -> None:
    """Set, replace or remove the mirror's own object store."""
    from keelfs.admin.mirror import mirrored_groups

    with asked(server, admin_at) as client:
        mirrored_groups.set_store(client, "" if store == "none" else store, only or (), adopt=adopt)
    say(
        "data is read from the source's store"
        if store == "none"
        else f"the mirror copies its data to {store} now; see: keelfs mirror status"
    )


def copy(
    server: ServerArgument = "",
    copy_rate: Annotated[str, typer.Option(help="Largest copy rate in bytes per second, such as 50MiB; 0 = no limit.")] = "0",
    threads: Annotated[int, typer.Option("-j", "--jobs", min=1, max=256, help="Number of blocks to copy in parallel.")] = 8,
    deep: Annotated[bool, typer.Option("--deep", help="Also read existing copies, and replace damaged ones.")] = False,
    follow: Annotated[bool, typer.Option("--follow", hidden=True)] = False,  # for servers: keep copying new data
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Copy missing data to the mirror's own store now. Servers also do this by themselves."""
    from keelfs.admin.mirror import mirrored_groups
    from keelfs.admin.stores.mirror_copying import Copied, MirrorCopier, why_skipped
    from keelfs.base.rate import Pace
    from keelfs.objects.object_store import store_errors

    configure_logs("info" if follow else "warning", settings().log_format)
    pace = Pace(parse_large_size(copy_rate))

    def once(client: AdminClient) -> Copied:
        worker = MirrorCopier(client, pace=pace, threads=threads, patient=follow, deep=deep)
        with store_errors("copying ended early", "Run it again to continue."), closing(worker):
            if follow:
                os.nice(5)
                worker.follow(lambda: asked(server, admin_at))
            return worker.once()

    with asked(server, admin_at) as client:
        done, left = (once(client), []) if follow else mirrored_groups.copy(client, once)
    if as_json:
        emit_json(done._asdict())
    else:
        for key in done.lost[:LOST_SHOWN]:
            say(f"missing or damaged in the source's store: {key}")
        say(f"{done.blocks} blocks copied, {size_text(done.bytes)}; {len(done.lost)} missing or damaged")
    if done.archived:
        left.append(why_skipped(done.archived))
    if left:
        raise ClientError("\n".join(left), exit_code=ExitCode.PARTIAL)
    if done.lost:
        raise typer.Exit(ExitCode.PARTIAL)


def list_(server: ServerArgument = "", admin_at: AdminOption = "", as_json: JsonOption = False) -> None:
    """List the mirrors of a cluster."""
    from keelfs.admin.node.mirror_health import at_source

    with asked(server, admin_at) as client:
        clients, standing = client.each_group(), client.mirror_status()
        found = [({"group": group} if len(clients) > 1 else {}, one) for group in clients for one in clients[group].mirrors()]
    if as_json:
        emit_json([place | fields_of(one) for place, one in found])
    elif standing.is_mirror:
        say(f"this cluster is a mirror; ask its source, {standing.source}, which knows all mirrors")
    elif not found:
        say("this cluster has no mirrors")
    else:
        emit_table(
            "",
            (*found[0][0], "mirror", "at", "has index", "behind", "last contact", "deleted data"),
            (
                (
                    *place.values(),
                    one.cluster[:8],
                    f"{one.admins}\nthrough {one.through}" if one.through else one.admins,
                    one.index,
                    f"{one.behind} entries, {one.lag_ms / 1000:.0f} s",
                    f"{one.silent_ms / 1000:.0f} s ago" if one.has_reported else "none with this leader",
                    "not kept, behind for too long" if one.lapsed else "kept",
                )
                for place, one in found
            ),
        )
        for problem in at_source([one for _, one in found]):
            say(f"{'warning' if problem.level is Level.OK else problem.level}: {problem}")


def forget(
    mirror: Annotated[
        str, typer.Argument(help="ID of the mirror's cluster, or its first characters, as `keelfs mirror list` shows it.")
    ],
    server: ServerArgument = "",
    admin_at: AdminOption = "",
) -> None:
    """Stop keeping deleted data for a mirror that no longer exists."""
    from keelfs.admin.mirror import mirrored_groups

    with asked(server, admin_at) as client:
        say(f"deleted data is no longer kept for mirror {', '.join(mirrored_groups.forget(client, mirror))}")


def switchover(
    server: ServerArgument = "",
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    wait: Annotated[str, typer.Option(help="How long each step waits for the clusters.")] = "1m",
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Make a mirror the owner, and its source a mirror. Nothing is lost, and each site keeps its own copy of the data."""
    from keelfs.admin.mirror.switchover import Switchover, other_site

    configure_logs("warning", settings().log_format)
    with asked(server, admin_at) as new, closing(new.elsewhere((source := other_site(new)).split(","))) as old:
        steps = Switchover(old, new, parse_duration(wait))
        if steps.check() and not yes:
            confirm(f"The source {source} becomes a mirror, and its mounts need access to the stores of both sites. Switch?")
        try:
            copied = steps.run()
        except ClientError as error:
            raise ClientError(
                f"{error}\nThe switchover is unfinished; repeat the command", exit_code=ExitCode.PARTIAL
            ) from error
        epoch = new.mirror_status().epoch
    if as_json:
        emit_json({"epoch": epoch, "mirror": source, "mirror_store": steps.old_store, "blocks_copied": copied.blocks})
    else:
        say(f"the cluster owns its data now (epoch {epoch}); {source} is its mirror, with the store {steps.old_store}")
        say("mounts at the mirror keep working, but see the changes of other mounts with a delay")


def promote(
    server: ServerArgument = "",
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Promote now with the data that is here, even if some is missing.")
    ] = False,
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Let a mirror replace its source. A running source stops accepting writes first, so that nothing is lost."""
    from keelfs.admin.mirror import mirrored_groups
    from keelfs.admin.node import revoking

    with asked(server, admin_at) as client:
        if not force:
            mirrored_groups.await_first_copy(client)
        found = mirrored_groups.standings(client)
        answers = {group: one for group, one in found.items() if not isinstance(one, ClientError)}
        reply = max(answers.values(), key=lambda one: (one.is_mirror, bool(one.trouble), one.source_index - one.index))
        if reply.is_mirror and (reply.trouble or force):
            mirrored_groups.check_moves(client, force=force)
        if (reply.is_mirror or (reply.replaced_by and force)) and not yes:
            _say_pending(answers.values())
            confirm(_question(reply, force=force))
        done = mirrored_groups.promote(client, found, force=force)
        for group in answers:
            _take_ownership(client.of_group(group), force=force)
        _back_up_here(client)
    if not done.complete or not reply.is_mirror:
        say(revoking.undone_warning("at the other cluster since their last contact"))
    if as_json:
        emit_json({"index": done.index, "epoch": done.epoch, "complete": done.complete})
        return
    if reply.replaced_by and not reply.is_mirror:
        say(f"the cluster owns its data again (epoch {done.epoch})")
        return
    kept = (
        "all changes that the source acknowledged" if done.complete else f"all changes up to index {done.index} of its source"
    )
    say(f"the cluster owns its data now (epoch {done.epoch}), with {kept}")


def _back_up_here(client: AdminClient) -> None:
    """Move the backups to the mirror's own store, because the source's may be lost with its site. The recovery key stays."""
    from keelfs.admin.stores import backup_setup

    try:
        if (settings := client.backup_settings()).intended_store:
            backup_setup.change(client, settings.intended_store, settings.secret, say)
            say(f"its backups go to {settings.intended_store} now, with the same recovery key")
    except ClientError as error:
        say(f"warning: its backups may still go to the source's store: {error}. Repeat this command")


def _take_ownership(client: AdminClient, *, force: bool) -> None:
    """Record this cluster as the owner of the objects in the volumes' stores. Volumes for which this fails are read-only for
    new mounts."""
    from keelfs.admin.stores.store_owner import Effort, take_ownership_at

    for volume in client.own_volumes():
        if not volume.destroyed and not volume.loading:
            try:
                take_ownership_at(client, volume, Effort.FORCED if force else Effort.ASKED)
            except ClientError as error:
                say(f"new mounts of volume {volume.name} are read-only until 'keelfs volume claim' succeeds: {error}")


def _say_pending(replies: Collection[changelog_pb2.MirrorStatusReply]) -> None:
    pending, lost = sum(one.pending_bytes for one in replies), sum(one.lost_blocks for one in replies)
    if pending or lost:
        say(f"not yet in the mirror's own store: {size_text(pending)} pending, {lost} blocks lost")
    for trouble in sorted({one.data_trouble for one in replies} - {""}):
        say(f"copying to the mirror's own store: {trouble}")


def _question(reply: changelog_pb2.MirrorStatusReply, *, force: bool) -> str:
    if not reply.is_mirror:
        return (
            f"The cluster at {reply.replaced_by} was to replace this one. If it did, this cluster lacks everything that "
            "was written there since. All mirrors of this cluster must be created again. Continue without the other cluster?"
        )
    behind = max(reply.source_index - reply.index, 0)
    if reply.trouble or force:
        amount = f"at least {behind} log entries" if behind else "the mirror cannot tell how many"
        return (
            f"Changes that the source {reply.source} acknowledged and this mirror has not received will be lost: "
            f"{amount}. The source stops accepting writes as soon as it learns of the promotion. Promote?"
        )
    return f"The source {reply.source} stops accepting writes, and this mirror accepts them once it has all changes. Promote?"


def follow(
    source: Annotated[str, typer.Option(help="The source, or the promoted cluster: keel:// URL or host:port of a node.")],
    server: ServerArgument = "",
    source_admin: Annotated[
        str, typer.Option(help="Address for administration of the source, if it is not its port + 1.")
    ] = "",
    admin_at: AdminOption = "",
) -> None:
    """Let a mirror follow its source to new addresses, or follow the cluster that has replaced it."""
    from keelfs.admin.mirror import mirrored_groups
    from keelfs.admin.node import groups

    addresses = ",".join(server_admin_addresses(source, source_admin))
    with asked(server, admin_at) as client:
        clients = client.each_group()
        for group, one in clients.items():
            there = mirrored_groups.in_group(addresses, group)
            with groups.named(group, clients):
                say(f"the mirror follows {there}, from index {one.turn_mirror(there)}")


def lost(server: ServerArgument = "", admin_at: AdminOption = "", as_json: JsonOption = False) -> None:
    """Show the changes that were lost in a failover. The replaced source had acknowledged them."""
    with asked(server, admin_at) as client:
        _tell_lost(client, None, as_json=as_json)


def _tell_lost(client: AdminClient, report: Path | None, *, as_json: bool = False) -> None:
    """Print each lost change, or write all to a file. Raises ClientError."""
    from keelfs.admin.mirror import lost_changes
    from keelfs.admin.node import groups

    clients, standings = client.each_group(), {}
    for group, one in clients.items():
        with groups.named(group, clients):
            standings[group] = lost_changes.require_replaced(one)
    with open(report, "w", encoding="utf-8") if report is not None else nullcontext() as file:
        for group, standing in standings.items():
            after = f"after index {standing.replaced_at}"
            if unknown := lost_changes.unknown_after(clients[group], standing):
                say(f"changes {after} up to {unknown} are not listed: they are no longer in the changelog")
            count = 0
            for change in lost_changes.find(clients[group], standing):
                count += 1
                print(json.dumps(change.as_json()) if as_json or file is not None else watch.line(change), file=file)
            if not as_json:
                say(f"the new owner, {standing.replaced_by}, lacks {count} changes made {after}")


def demote(
    data: DataOption,
    at: Group[NodeAddresses] = NO_NODE,
    *,
    access: Group[NodeAccess],
) -> None:
    """Turn a replaced source into a mirror of the new owner, and keep its store. Its server must run; the command stops it."""
    from keelfs.admin.mirror import lost_changes, mirroring
    from keelfs.admin.mirror.switchover import site_store

    made = settings_of(data, at, access)
    with asked_as(made, "", made.told_admin) as client:
        standing = lost_changes.require_replaced(client)
        owner, store = standing.replaced_by, site_store(client)
        file = data.with_name(f"{data.absolute().name}.lost-{standing.replaced_at}.jsonl")
        _tell_lost(client, file)
    say(f"they are listed in {file}")
    with asked_as(made, "", owner) as client:
        own = mirroring.kept_store(client, made, store)
        renewed = mirroring.renew(client, data, made, partial(asked_as, made, ""), byte_progress, own)
    _say_renewed(data, made, renewed)
