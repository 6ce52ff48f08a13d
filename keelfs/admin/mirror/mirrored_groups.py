"""The Raft groups of a mirror. Each is a mirror of the same group of the source, with an ID and a position of its own."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from keelfs.admin.node import groups
from keelfs.admin.stores import census, mirror_store
from keelfs.admin.stores.mirror_copying import Copied
from keelfs.base.console import say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.core.cluster.catalog import FIRST
from keelfs.metaserver.groups.addresses import shifted
from keelfs.protos import changelog_pb2

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from keelfs.admin_client import AdminClient

    Standings = Mapping[int, changelog_pb2.MirrorStatusReply | ClientError]

_FIRST_COPY_S: Final = 30.0
_POLL_S: Final = 0.2


def standings(client: AdminClient) -> Standings:
    """The status of each group, or why it has none. Raises ClientError if the first group does not answer."""
    found: dict[int, changelog_pb2.MirrorStatusReply | ClientError] = {FIRST: client.mirror_status()}
    for group, further in list(client.each_group().items())[1:]:
        try:
            found[group] = further.mirror_status()
        except ClientError as error:
            found[group] = error
    return found


def await_first_copy(client: AdminClient) -> None:
    """Wait a while if a mirror that follows its source has not filled its store yet. That of a demoted source lacks little."""
    until_s = time.monotonic() + _FIRST_COPY_S
    while time.monotonic() < until_s and any(
        not isinstance(status, ClientError) and status.store and not (status.data_index or status.trouble)
        for status in standings(client).values()
    ):
        time.sleep(_POLL_S)


def missing(found: Standings) -> Iterator[str]:
    """The groups that do not answer, each as a sentence."""
    first = found[FIRST]
    for group, one in found.items():
        if isinstance(one, ClientError):
            in_part = "a mirror that was created with --volume cannot follow several Raft groups; create one of all volumes"
            why = in_part if not isinstance(first, ClientError) and first.volumes else one
            yield f"Raft group {group} is missing or down here, with all its volumes: {why}"


def gaps(found: Standings) -> Iterator[str]:
    """Why a promotion would leave volumes or their data behind."""
    yield from missing(found)
    mirrors = {group: one for group, one in found.items() if not isinstance(one, ClientError) and one.is_mirror}
    for group, one in mirrors.items():
        if FIRST in mirrors and (one.store, one.only_by_inode) != (mirrors[FIRST].store, mirrors[FIRST].only_by_inode):
            yield f"Raft group {group} has another store or another --only than the first; run `keelfs mirror store` again"


def set_store(client: AdminClient, url: str, only: Iterable[str], *, adopt: bool) -> None:
    """Give all groups this store; empty: none. Groups that come later take that of the first. Raises ClientError; may be
    repeated."""
    found = standings(client)
    if not all(isinstance(one, ClientError) or one.is_mirror for one in found.values()):
        raise ClientError("this cluster is not a mirror", exit_code=ExitCode.USAGE)
    if gap := next(missing(found), ""):
        raise ClientError(f"the store was not changed. {gap}")
    choice = mirror_store.choose(client, only)
    if url and (adopt or url != client.mirror_status().store):
        mirror_store.take_ownership(url, f"cluster {client.members().cluster_id}", client.volumes(), adopt=adopt)
    client.of_group(FIRST).set_mirror_store(url, choice)
    for group, further in list(client.each_group().items())[1:]:
        try:
            further.set_mirror_store(url, choice)
        except ClientError as error:
            why = f"Raft group {group}: {error}\nOnly the Raft groups before it have the new store; repeat the command"
            raise ClientError(why, exit_code=ExitCode.PARTIAL) from error


def copy(client: AdminClient, once: Callable[[AdminClient], Copied]) -> tuple[Copied, list[str]]:
    """Copy the missing data of each group that answers. Also returns why some may still be missing. Raises what `once`
    raises."""
    found = standings(client)
    clients = {group: one for group, one in client.each_group().items() if not isinstance(found.get(group), ClientError)}
    before, done = census.take(clients), []
    for group, one in clients.items():
        with groups.named(group, found):
            done.append(once(one))
    left = list(gaps(found))
    if not left and (why := census.unrest(before, census.take(clients))):
        left.append(f"some data may not have been copied, because {why}; repeat the command")
    return Copied.joined(done), left


def check_moves(client: AdminClient, *, force: bool) -> None:
    """Raise ClientError, or with `force` warn, if the mirror has only one side of a volume's move."""
    for sign in groups.half_moves(client):
        text = f"only a part of a volume's move or creation was mirrored: {sign}"
        if not force:
            raise ClientError(f"nothing was promoted, because {text}. Wait for the source, or use --force")
        say(f"warning: {text}. Restore a volume that is missing from its backup")


def promote(client: AdminClient, found: Standings, *, force: bool) -> changelog_pb2.PromoteReply:
    """Promote each group that is still a mirror, or that was replaced. The first comes first, because the others then copy its
    catalog. Returns the reply of the first of them, `complete` if all are. Raises ClientError; may be repeated."""
    if not force and (gap := next(gaps(found), "")):
        raise ClientError(f"nothing was promoted. {gap}\nMend that; --force promotes the groups that answer, as they are")
    answers = {group: one for group, one in found.items() if not isinstance(one, ClientError)}
    if not force and len(found) > 1 and (halted := [group for group, one in answers.items() if one.halted]):
        raise ClientError(f"nothing was promoted, because Raft group {halted[0]} has halted; see `keelfs mirror status`")
    if not force and len(found) > 1 and (lacking := [group for group, one in answers.items() if _lacks_data(one)]):
        raise ClientError(
            f"nothing was promoted, because the mirror's store lacks data of Raft group {lacking[0]}. Wait until "
            "`keelfs mirror status` shows nothing pending, or use --force: then files lack what was not copied, unless the "
            "source's store can still be read"
        )
    clients, replies = client.each_group(), []
    for group in [group for group, one in answers.items() if one.is_mirror or one.replaced_by] or [FIRST]:
        try:
            with groups.named(group, clients):
                replies.append(clients[group].promote_mirror(force=force))
        except ClientError as error:
            if not replies:
                raise
            why = f"{error}\nThe Raft groups before it are promoted already; repeat the command"
            raise ClientError(why, exit_code=ExitCode.PARTIAL) from error
    for one in client.groups(at_leader=True):
        if one.nodes and any(answer.is_mirror for answer in answers.values()):  # they are the source's
            client.set_group(one.number, draining=one.draining)
    replies[0].complete = all(reply.complete for reply in replies) and len(answers) == len(found)
    return replies[0]


def _lacks_data(one: changelog_pb2.MirrorStatusReply) -> bool:
    """Whether the group would refuse its promotion for that reason. While it hears its source, it waits for the newest data."""
    return bool(one.store) and (not one.data_index or (bool(one.trouble) and one.data_index < one.index))


def in_group(addresses: str, group: int) -> str:
    """Convert the first group's comma-separated addresses to those of another group."""
    return ",".join(shifted(address, FIRST, group) for address in addresses.split(","))


def forget(client: AdminClient, mirror: str) -> list[str]:
    """Forget a mirror, given by the start of its ID in any group. The other groups forget it too, unless a group knows
    it under two IDs, as after a recovery of the mirror. Returns the IDs. Raises ClientError."""
    clients = client.each_group()
    known = [(group, one) for group in clients for one in clients[group].mirrors()] if len(clients) > 1 else []
    named = [(group, one) for group, one in known if mirror and one.cluster.startswith(mirror)]
    if len(named) != 1:
        return [client.forget_mirror(mirror)]
    same = [(group, one) for group, one in known if one.site == named[0][1].site]
    is_clear = len({group for group, _ in same}) == len(same)
    return [clients[group].forget_mirror(one.cluster) for group, one in (same if is_clear else named)]
