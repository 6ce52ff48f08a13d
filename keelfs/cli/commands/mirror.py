"""`keelfs mirror`: create, inspect and promote the mirrors of a cluster, and copy data to their own stores."""

from __future__ import annotations

import json
import os
from contextlib import closing, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from keelfs.admin.node.problems import Level
from keelfs.base import pods
from keelfs.base.console import confirm, emit_fields, emit_json, emit_table, fields_of, say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.local_files import private
from keelfs.base.log import configure_logs
from keelfs.base.quantity import parse_duration, parse_large_size
from keelfs.base.terminal import byte_progress
from keelfs.base.wording import size_text
from keelfs.cli.command import Group
from keelfs.cli.commands import watch
from keelfs.cli.commands.cluster.options import NO_NODE, DataOption, NodeAccess, NodeAddresses, client_for_node, settings_of
from keelfs.cli.commands.shared_options import AdminOption, JsonOption, ServerArgument
from keelfs.cli.commands.unprotected_data import warn_of_sources
from keelfs.config.settings import settings
from keelfs.config.target import server_admin_addresses
from keelfs.metaserver.mirror.site_loss import awaited_advice, awaited_text
from keelfs.objects.store_urls import require_whole
from keelfs.protos import changelog_pb2
from keelfs.rpc.admin_client import cluster_client

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from keelfs.admin.node.node_settings import NodeSettings
    from keelfs.rpc.admin_client import AdminClient

_THREAD_BYTES = 8 << 20  # a thread that copies holds about two blocks
LOST_SHOWN = 20
AdoptOption = Annotated[
    bool,
    typer.Option("--adopt", help="Use the objects that are in the store. The cluster that wrote them must no longer exist."),
]
OnlyOption = Annotated[
    list[str] | None,
    typer.Option(metavar="VOLUME[/DIRECTORY]", help="Copy only the data of this volume or directory. May be repeated."),
]


def _source_of(data: Path) -> str:
    """Return the admin addresses of the cluster that the mirror in this directory follows. Raises ClientError."""
    from keelfs.admin.node import node_directory

    mirrored = node_directory.mirror_source(data)
    if mirrored is None:
        raise ClientError(f"{data} is not a mirror; give --source", exit_code=ExitCode.USAGE)
    return mirrored.through or mirrored.source


def _require_machine() -> None:
    """Raise ClientError in a server's pod, which would end as soon as a command stops its server."""
    if pods.in_server_pod():
        raise ClientError(
            "nothing was changed: this command stops the server, which in a pod also ends the command. "
            f"Follow {pods.REBUILD_SITE}",
            exit_code=ExitCode.USAGE,
        )


def create(
    data: DataOption,
    source: Annotated[str, typer.Option(help="Cluster to mirror, or a mirror of it: keel:// URL or host:port of a node.")] = "",
    at: Group[NodeAddresses] = NO_NODE,
    *,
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

    if replace:
        _require_machine()
    if group:
        node = settings_of(data, at, access)
        with client_for_node(node, "", node.admin_address) as local_client:
            mirroring.add_group(local_client, data, node, group, partial(client_for_node, node, ""), byte_progress)
        return
    if only and not store:
        raise ClientError("--only chooses the data for the mirror's own store; give --store", exit_code=ExitCode.USAGE)
    if not replace and not (at.name and at.client and (source or source_admin)):
        raise ClientError("give --source, --name and --listen", exit_code=ExitCode.USAGE)
    node = settings_of(data, at, access, server_admin_addresses(source, source_admin) if source or source_admin else ())
    source_addresses = source_admin or ("" if source else _source_of(data))
    with client_for_node(node, source, source_addresses) as client:
        require_whole(store)
        own_store = mirroring.OwnStore(store, mirror_store.resolve_selections(client, only or ()), adopt) if store else None
        arguments = (client, data, node, partial(client_for_node, node, ""), byte_progress, own_store)
        outcome = mirroring.renew(*arguments) if replace else mirroring.create(*arguments)
        warn_of_sources(client)
    if isinstance(outcome, mirroring.RebuiltMirror):
        _report_renewed(data, node, outcome)
    else:
        start = f"start it with: {node_directory.how_to_start(data)}"
        say(f"{data} is node {node.name}, the first of a mirror that begins at index {outcome}; {start}")


def _report_renewed(data: Path, node: NodeSettings, renewed: Any) -> None:
    from keelfs.admin.node import node_directory

    say(
        f"{data} is node {node.name}, the first of a mirror that begins at index {renewed.index}; the old contents are in "
        f"{renewed.aside}, which you can remove; start the mirror with: {node_directory.how_to_start(data)}"
    )


def describe(reply: changelog_pb2.MirrorStatusReply) -> dict[str, Any]:
    """Return a mirror's status as JSON (schema in docs/reference/json.md)."""
    return fields_of(reply, "only_by_inode", "source_answer", "owner_index", "data_incomplete")


def _owner_fields(reply: changelog_pb2.MirrorStatusReply) -> list[tuple[str, object]]:
    """The status of a cluster that is not a mirror."""
    from keelfs.admin.node import missing_data

    if reply.handing_over:
        return [("state", f"paused: {reply.trouble}")]
    if reply.replaced_by:
        return [
            ("state", "replaced; accepts no writes"),
            ("owner", f"{reply.replaced_by} (cluster {reply.replaced_by_cluster})"),
            ("the owner has", f"everything up to index {reply.replaced_at}; see: keelfs mirror lost"),
        ]
    if reply.awaited:
        return [*(("state", awaited_text(awaited)) for awaited in reply.awaited), ("next", awaited_advice())]
    fields: list[tuple[str, object]] = [("mirrors", "nothing; this cluster owns its data")]
    if reply.replaces:
        if reply.former_store:
            state = "has handed its data over"
        elif reply.fenced:
            state = "accepts no writes"
        else:
            state = f"has not been notified yet: {reply.trouble}"
        fields += [("epoch", reply.epoch), ("replaces", f"{reply.replaces}, which {state}")]
    return fields + [("missing", str(problem)) for problem in missing_data.problems(reply.missing)]


def _state(reply: changelog_pb2.MirrorStatusReply) -> str:
    from keelfs.admin.node.mirror_health import at_mirror

    if not reply.trouble:
        return ", but ".join(["follows", *(problem.text for problem in at_mirror(reply) if problem.level is not Level.OK)])
    if reply.halted:
        return f"halted: {reply.trouble}"
    return f"{'cannot catch up' if reply.needs_copy else 'waits'}: {reply.trouble}"


def status(server: ServerArgument = "", admin_at: AdminOption = "", as_json: JsonOption = False) -> None:
    """Show how far a mirror is behind its source. For any other cluster, show which cluster owns the data."""
    from keelfs.admin.mirror import mirrored_groups

    with cluster_client(server, admin_at) as client:
        statuses = mirrored_groups.group_statuses(client)
        if all(not isinstance(outcome, ClientError) and outcome.store for outcome in statuses.values()):
            warn_of_sources(client)  # the status says that the mirror's store has all data
    replies = {
        group: changelog_pb2.MirrorStatusReply(trouble=str(outcome)) if isinstance(outcome, ClientError) else outcome
        for group, outcome in statuses.items()
    }
    if as_json:
        group_records = [
            {"group": group, "answers": reply is statuses[group], **describe(reply)} for group, reply in replies.items()
        ]
        emit_json(describe(replies[1]) | ({"groups": group_records} if len(group_records) > 1 else {}))
    else:
        for group, reply in replies.items():
            if reply is statuses[group]:
                _show_status(reply, [("Raft group", group)] if len(statuses) > 1 else [])
    unfinished = sorted({reply.unfinished for reply in replies.values()} - {""})
    if gaps := [*mirrored_groups.gaps(statuses), *unfinished]:
        raise ClientError("\n".join(gaps), exit_code=ExitCode.PARTIAL)


def _show_status(reply: changelog_pb2.MirrorStatusReply, heading: list[tuple[str, object]]) -> None:
    from keelfs.admin.node.mirror_health import contact_text, lag_text

    if not reply.is_mirror:
        emit_fields(heading + _owner_fields(reply))
        return
    fields: list[tuple[str, object]] = [*heading, ("mirrors", f"{reply.source} (cluster {reply.source_cluster})")]
    if reply.through:
        fields.append(("through", f"{reply.through}, a mirror of it"))
    fields += [
        ("index", reply.index),
        ("behind", lag_text(reply)),
        ("contact", contact_text(reply)),
        ("state", _state(reply)),
    ]
    if reply.store:
        fields.extend(_store_fields(reply))
    if reply.lapsed:
        fields.append(("deleted data", "the source no longer keeps it for this mirror, which was behind for too long"))
    emit_fields(fields)


def _store_fields(reply: changelog_pb2.MirrorStatusReply) -> Iterator[tuple[str, str]]:
    """The status of the mirror's own store."""
    from keelfs.admin.node.mirror_health import coverage_text, pending_text

    yield "store", f"{reply.store}, for {', '.join(reply.only) or 'all volumes'}"
    yield "data there", coverage_text(reply)
    yield "pending", pending_text(reply.pending_bytes, is_known=reply.pending_known)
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

    with cluster_client(server, admin_at) as client:
        require_whole(store)
        mirrored_groups.set_store(client, "" if store.lower() == "none" else store, only or (), adopt=adopt)
        warn_of_sources(client)
    say(
        "data is read from the source's store"
        if store == "none"
        else f"the mirror copies its data to {store} now; see: keelfs mirror status"
    )


def copy(
    server: ServerArgument = "",
    copy_rate: Annotated[str, typer.Option(help="Maximum copy rate in bytes per second, such as 50MiB; 0 = no limit.")] = "0",
    threads: Annotated[int, typer.Option("-j", "--jobs", min=1, max=256, help="Number of blocks to copy in parallel.")] = 8,
    deep: Annotated[bool, typer.Option("--deep", help="Also read existing copies, and replace damaged ones.")] = False,
    follow: Annotated[bool, typer.Option("--follow", hidden=True)] = False,  # for servers: keep copying new data
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Copy missing data to the mirror's own store now. Servers also do this automatically."""
    from keelfs.admin.mirror import mirrored_groups
    from keelfs.admin.mirror.old_stores import OldStores
    from keelfs.admin.stores import pending_meter
    from keelfs.admin.stores.mirror_copying import CopyCounts, MirrorCopier, why_skipped
    from keelfs.base.buffers import pool_freed_buffers
    from keelfs.base.rate import Pace
    from keelfs.objects.object_store import store_errors

    pool_freed_buffers(threads * _THREAD_BYTES)
    configure_logs("info" if follow else "warning", settings().log_format)
    pace = Pace(parse_large_size(copy_rate))

    connect, still_needed = partial(cluster_client, server, admin_at), list[str]()

    def copy_group(client: AdminClient) -> CopyCounts:
        worker = MirrorCopier(client, pace=pace, threads=threads, patient=follow, deep=deep)
        old_stores = OldStores(client, pace, say, threads=threads)
        with store_errors("copying ended early", "Run it again to continue."), closing(worker):
            if not follow:
                counts = worker.once()
                still_needed.extend(old_stores.settle() if client.mirror_status().missing else ())
                return counts
            if client.mirror_status().is_mirror:
                with pending_meter.running(connect, worker.progress):
                    worker.follow(connect)
            else:
                old_stores.follow()
            return worker.done

    with connect() as client:
        if follow:
            os.nice(5)
            copy_group(client)
            return
        copied, problems = mirrored_groups.copy(client, copy_group)
    problems += still_needed
    if as_json:
        emit_json(copied._asdict())
    else:
        for key in copied.lost[:LOST_SHOWN]:
            say(f"missing or damaged in the source's store: {key}")
        say(f"{copied.blocks} blocks copied, {size_text(copied.bytes)}; {len(copied.lost)} missing or damaged")
    if copied.archived:
        problems.append(why_skipped(copied.archived))
    if problems:
        raise ClientError("\n".join(problems), exit_code=ExitCode.PARTIAL)
    if copied.lost:
        raise typer.Exit(ExitCode.PARTIAL)


def list_(server: ServerArgument = "", admin_at: AdminOption = "", as_json: JsonOption = False) -> None:
    """List the mirrors of a cluster."""
    from keelfs.admin.node.mirror_health import at_source

    with cluster_client(server, admin_at) as client:
        clients, own_status = client.each_group(), client.mirror_status()
        rows = [
            ({"group": group} if len(clients) > 1 else {}, mirror) for group in clients for mirror in clients[group].mirrors()
        ]
    if as_json:
        emit_json([group_column | fields_of(mirror) for group_column, mirror in rows])
    elif own_status.is_mirror:
        say(f"this cluster is a mirror; ask its source, {own_status.source}, which knows all mirrors")
    elif not rows:
        say("this cluster has no mirrors")
    else:
        emit_table(
            "",
            (*rows[0][0], "mirror", "at", "has index", "behind", "last contact", "deleted data"),
            (
                (
                    *group_column.values(),
                    mirror.cluster[:8],
                    f"{mirror.admins}\nthrough {mirror.through}" if mirror.through else mirror.admins,
                    mirror.index,
                    f"{mirror.behind} entries, {mirror.lag_ms / 1000:.0f} s",
                    f"{mirror.silent_ms / 1000:.0f} s ago" if mirror.has_reported else "none with this leader",
                    "not kept, behind for too long" if mirror.lapsed else "kept",
                )
                for group_column, mirror in rows
            ),
        )
        for problem in at_source([mirror for _, mirror in rows]):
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

    with cluster_client(server, admin_at) as client:
        say(f"deleted data is no longer kept for mirror {', '.join(mirrored_groups.forget(client, mirror))}")


def proceed(
    server: ServerArgument = "",
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    admin_at: AdminOption = "",
) -> None:
    """Let a source that has started accept changes, although it has not heard from its mirrors."""
    from keelfs.admin.mirror import mirrored_groups

    with cluster_client(server, admin_at) as client:
        statuses = mirrored_groups.group_statuses(client)
        replies = {group: outcome for group, outcome in statuses.items() if not isinstance(outcome, ClientError)}
        for reply in replies.values():  # one promoted Raft group shows that the whole site was replaced
            if reply.replaced_by:
                raise ClientError(f"nothing was changed, because {reply.replaced_by} owns the data; see `keelfs mirror status`")
        if replies[1].is_mirror:
            raise ClientError(
                f"this cluster is a mirror; run this at its source, {replies[1].source}", exit_code=ExitCode.USAGE
            )
        sites = {mirror.site: mirror for reply in reversed(replies.values()) for mirror in reply.awaited}
        names = " and ".join(f"the mirror {mirror.cluster[:8]} at {mirror.admins}" for mirror in sites.values())
        if sites and not yes:
            confirm(f"No answer has come from {names}. After a promotion there, all changes made here will be lost. Proceed?")
        for group in [group for group, reply in replies.items() if reply.awaited]:
            client.of_group(group).proceed_without_mirrors()
    if gaps := list(mirrored_groups.missing(statuses)):
        raise ClientError("\n".join([*gaps, "Repeat the command when it runs"]), exit_code=ExitCode.PARTIAL)
    say(f"the cluster accepts changes now, without an answer from {names}" if sites else "the cluster waits for no mirror")


def switchover(
    server: ServerArgument = "",
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    wait: Annotated[str, typer.Option(help="How long each step waits for the clusters.")] = "1m",
    force: Annotated[bool, typer.Option("--force", help="Even if the mirror's health speaks against it.")] = False,
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Make a mirror the owner, and its source a mirror. Nothing is lost, and each site keeps its own copy of the data."""
    from keelfs.admin.mirror.switchover import Switchover, other_site

    configure_logs("warning", settings().log_format)
    with cluster_client(server, admin_at) as new, new.of_cluster(*other_site(new)) as old:
        source = ",".join(old.addresses)
        procedure = Switchover(old, new, parse_duration(wait))
        if procedure.check(force=force) and not yes:
            confirm(f"The source {source} becomes a mirror, and its mounts need access to the stores of both sites. Switch?")
            procedure.check(force=force)  # the answer may have taken long
        try:
            copied = procedure.run()
        except ClientError as error:
            raise ClientError(
                f"{error}\nThe switchover is unfinished; repeat the command", exit_code=ExitCode.PARTIAL
            ) from error
        epoch = new.mirror_status().epoch
    if as_json:
        emit_json({"epoch": epoch, "mirror": source, "mirror_store": procedure.old_store, "blocks_copied": copied.blocks})
    else:
        say(f"the cluster owns its data now (epoch {epoch}); {source} is its mirror, with the store {procedure.old_store}")
        say("mounts at the mirror keep working, but see the changes of other mounts with a delay")


def promote(
    server: ServerArgument = "",
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    force: Annotated[
        bool,
        typer.Option(
            "--force", help="Even if the mirror has faults or lacks data. Asks before losing changes of a running source."
        ),
    ] = False,
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Promote a mirror to replace its source. A running source stops accepting writes first, so that nothing is lost."""
    from keelfs.admin.mirror import mirrored_groups
    from keelfs.admin.node import missing_data, objections, revoking
    from keelfs.protos.changelog_pb2 import SOURCE_ANSWER_FENCED

    with cluster_client(server, admin_at) as client:
        if not force:
            mirrored_groups.await_first_copy(client)
        statuses = mirrored_groups.group_statuses(client)
        replies = {group: outcome for group, outcome in statuses.items() if not isinstance(outcome, ClientError)}
        reply = max(
            replies.values(),
            key=lambda candidate: (candidate.is_mirror, bool(candidate.trouble), candidate.source_index - candidate.index),
        )
        mirrors = [group for group, status in replies.items() if status.is_mirror]
        sources = mirrored_groups.source_answers(client, mirrors)
        # A mirror with faults is better than a lost source. And once a promotion has begun, only finishing it helps.
        has_begun = len(mirrors) < len(replies) or SOURCE_ANSWER_FENCED in sources
        has_gap = any(mirrored_groups.gaps(statuses))  # the promotion refuses that itself, and says what --force would lose
        if sources and not (has_begun or has_gap or force):
            objections.require(client, objections.to_new_owner)
        if reply.is_mirror and (reply.trouble or force):
            mirrored_groups.check_moves(client, force=force)
        if (reply.is_mirror or (reply.replaced_by and force)) and not yes:
            _report_pending(replies.values())
            confirm(_question(reply, may_lose=len(sources) < len(mirrors) and (force or bool(reply.trouble))))
        try:
            # The user may mean --force only for the verdict, so a source that answers always gets to hand over.
            promotion = mirrored_groups.promote(client, statuses, force=force and not sources)
        except ClientError as error:
            if not (force and sources):
                raise
            _confirm_loss(error, reply, yes=yes)
            promotion = mirrored_groups.promote(client, mirrored_groups.group_statuses(client), force=True)
        for group in replies:
            _take_ownership(client.of_group(group), force=force)
        _move_backups(client)
        for problem in missing_data.problems(
            data for group in replies for data in client.of_group(group).mirror_status().missing
        ):
            say(f"warning: {problem}")
    if not promotion.complete or not reply.is_mirror:
        say(revoking.undone_warning("at the other cluster since their last contact"))
    if as_json:
        emit_json({"index": promotion.index, "epoch": promotion.epoch, "complete": promotion.complete})
        return
    if reply.replaced_by and not reply.is_mirror:
        say(f"the cluster owns its data again (epoch {promotion.epoch})")
        return
    contents = (
        "all changes that the source acknowledged"
        if promotion.complete
        else f"all changes up to index {promotion.index} of its source"
    )
    say(f"the cluster owns its data now (epoch {promotion.epoch}), with {contents}")


def _confirm_loss(error: ClientError, reply: changelog_pb2.MirrorStatusReply, *, yes: bool) -> None:
    """Ask whether to lose changes although the source answers. Raises ClientError if not; --yes is no answer to that."""
    if yes:
        advice = "The source answers, so --force loses changes only if you confirm that: omit --yes, or stop the source"
        raise ClientError(f"{error}\n{advice}", exit_code=error.exit_code) from error
    say(f"a promotion without loss has failed: {error}")
    confirm(_question(reply, may_lose=True))


def _move_backups(client: AdminClient) -> None:
    """Move the backups to the mirror's own store, with the same recovery key. The source's store may be lost."""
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


def _report_pending(replies: Collection[changelog_pb2.MirrorStatusReply]) -> None:
    from keelfs.admin.node.mirror_health import pending_text

    is_known = all(reply.pending_known for reply in replies if reply.store)
    pending, lost = sum(reply.pending_bytes for reply in replies), sum(reply.lost_blocks for reply in replies)
    if pending or lost or not is_known:
        amount = f"{size_text(pending)} pending" if is_known else pending_text(pending, is_known=False)
        say(f"not yet in the mirror's own store: {amount}, {lost} blocks lost; `keelfs mirror missing` lists the files")
    for error in sorted({reply.data_trouble for reply in replies} - {""}):
        say(f"copying to the mirror's own store: {error}")


def _question(reply: changelog_pb2.MirrorStatusReply, *, may_lose: bool) -> str:
    if not reply.is_mirror:
        return (
            f"The cluster at {reply.replaced_by} was meant to replace this one. If it did, this cluster lacks everything that "
            "was written there since. All mirrors of this cluster must be created again. Continue without the other cluster?"
        )
    behind = max(reply.source_index - reply.index, 0)
    if may_lose:
        amount = f"at least {behind} log entries" if behind else "the mirror cannot tell how many"
        return (
            f"Changes that the source {reply.source} acknowledged and this mirror has not received will be lost: "
            f"{amount}. The source stops accepting writes as soon as it learns of the promotion. Promote?"
        )
    return f"The source {reply.source} stops accepting writes, and this mirror accepts them once it has all changes. Promote?"


def follow(
    source: Annotated[
        str,
        typer.Option(help="The source, or the promoted cluster: keel:// URL, or host:port,... of clients or administration."),
    ],
    server: ServerArgument = "",
    source_admin: Annotated[
        str, typer.Option(help="Address for administration of the source, if it is not its port + 1.")
    ] = "",
    admin_at: AdminOption = "",
) -> None:
    """Point a mirror to the new addresses of its source, or to the cluster that has replaced the source."""
    from keelfs.admin.mirror import following

    with cluster_client(server, admin_at) as client:
        following.follow(client, source, source_admin)


def lost(server: ServerArgument = "", admin_at: AdminOption = "", as_json: JsonOption = False) -> None:
    """Show the changes that were lost in a failover. The replaced source had acknowledged them."""
    with cluster_client(server, admin_at) as client:
        _report_lost(client, None, as_json=as_json)


def _report_lost(client: AdminClient, report: Path | None, *, as_json: bool = False) -> None:
    """Print each lost change, or write all to a file. Raises ClientError."""
    from keelfs.admin.mirror import lost_changes
    from keelfs.admin.node import groups

    clients, statuses = client.each_group(), {}
    for group, group_client in clients.items():
        with groups.errors_with_group(group, clients):
            statuses[group] = lost_changes.require_replaced(group_client)
    with open(report, "w", encoding="utf-8", opener=private) if report is not None else nullcontext() as file:
        for group, group_status in statuses.items():
            after = f"after index {group_status.replaced_at}"
            if trimmed_index := lost_changes.trimmed_through(clients[group], group_status):
                say(f"changes {after} up to {trimmed_index} are not listed: they are no longer in the changelog")
            count = 0
            for change in lost_changes.find(clients[group], group_status):
                count += 1
                print(json.dumps(change.as_json()) if as_json or file is not None else watch.format_change(change), file=file)
            if not as_json:
                say(f"the new owner, {group_status.replaced_by}, lacks {count} changes made {after}")


def demote(
    data: DataOption,
    at: Group[NodeAddresses] = NO_NODE,
    *,
    access: Group[NodeAccess],
) -> None:
    """Turn a replaced source into a mirror of the new owner, and keep its store.

    Its server must be running; the command stops it.
    """
    from keelfs.admin.mirror import lost_changes, mirroring
    from keelfs.admin.mirror.switchover import site_store

    _require_machine()
    node = settings_of(data, at, access)
    with client_for_node(node, "", node.admin_address) as client:
        own_status = lost_changes.require_replaced(client)
        owner, store = own_status.replaced_by, site_store(client)
        file = data.with_name(f"{data.absolute().name}.lost-{own_status.replaced_at}.jsonl")
        _report_lost(client, file)
    say(f"they are listed in {file}")
    with client_for_node(node, "", owner) as client:
        client.cluster_id = own_status.replaced_by_cluster
        own_store = mirroring.reuse_store(client, node, store)
        renewed = mirroring.renew(client, data, node, partial(client_for_node, node, ""), byte_progress, own_store)
    _report_renewed(data, node, renewed)
