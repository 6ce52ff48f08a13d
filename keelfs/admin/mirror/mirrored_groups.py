"""The Raft groups of a mirror. Each is a mirror of the same group of the source, with an ID and a position of its own."""

from __future__ import annotations

from typing import TYPE_CHECKING

from keelfs.admin.node import groups
from keelfs.base.console import say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.core.cluster.catalog import FIRST
from keelfs.metaserver.groups.addresses import shifted
from keelfs.protos import changelog_pb2

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from keelfs.admin_client import AdminClient

    Standings = Mapping[int, changelog_pb2.MirrorStatusReply | ClientError]


def standings(client: AdminClient) -> Standings:
    """The status of each group, or why it has none. Raises ClientError if the first group does not answer."""
    found: dict[int, changelog_pb2.MirrorStatusReply | ClientError] = {FIRST: client.mirror_status()}
    for group, further in list(client.each_group().items())[1:]:
        try:
            found[group] = further.mirror_status()
        except ClientError as error:
            found[group] = error
    return found


def gaps(found: Standings) -> Iterator[str]:
    """Why a promotion would leave volumes behind."""
    for group, one in found.items():
        if isinstance(one, ClientError):
            yield f"Raft group {group} is missing or down here, with all its volumes: {one}"


def check_moves(client: AdminClient, *, force: bool) -> None:
    """Without its source, a mirror may have only one side of a volume's move. Raises ClientError, or with `force` warns."""
    for sign in groups.half_moves(client):
        text = f"only a part of a volume's move or creation was mirrored: {sign}"
        if not force:
            raise ClientError(f"nothing was promoted, because {text}. Wait for the source, or use --force")
        say(f"warning: {text}. Restore a volume that is missing from its backup")


def promote(client: AdminClient, found: Standings, *, force: bool) -> changelog_pb2.PromoteReply:
    """Promote each group that is still a mirror, or that was replaced. The first comes first, because the others then copy its
    catalog. Returns the reply of the first of them, `complete` if all are. Raises ClientError; may be repeated."""
    if not force and (gap := next(gaps(found), "")):
        raise ClientError(f"nothing was promoted. {gap}. Start it; --force promotes the other groups without it")
    answers = {group: one for group, one in found.items() if not isinstance(one, ClientError)}
    if not force and len(found) > 1 and (halted := [group for group, one in answers.items() if one.halted]):
        raise ClientError(f"nothing was promoted, because Raft group {halted[0]} has halted; see `keelfs mirror status`")
    clients, replies = client.each_group(), []
    for group in [group for group, one in answers.items() if one.mirrors or one.replaced_by] or [FIRST]:
        try:
            with groups.named(group, clients):
                replies.append(clients[group].promote_mirror(force=force))
        except ClientError as error:
            if not replies:
                raise
            why = f"{error}\nThe Raft groups before it are promoted already; repeat the command"
            raise ClientError(why, exit_code=ExitCode.PARTIAL) from error
    for one in client.groups(at_leader=True):
        if one.nodes and any(answer.mirrors for answer in answers.values()):  # they are the source's
            client.set_group(one.number, draining=one.draining)
    replies[0].complete = all(reply.complete for reply in replies) and len(answers) == len(found)
    return replies[0]


def in_group(addresses: str, group: int) -> str:
    """Addresses of the first group, separated by commas, for another one."""
    return ",".join(shifted(address, FIRST, group) for address in addresses.split(","))


def forget(client: AdminClient, mirror: str) -> list[str]:
    """Forget a mirror, given by the start of its ID in any group. The other groups forget the one at the same addresses, unless
    a new mirror has these too. Returns the IDs. Raises ClientError."""
    clients = client.each_group()
    known = [(group, one) for group in clients for one in clients[group].mirrors()] if len(clients) > 1 else []
    named = [(group, one) for group, one in known if mirror and one.cluster.startswith(mirror)]
    if len(named) != 1:
        return [client.forget_mirror(mirror)]

    def nodes(group: int, one: changelog_pb2.KnownMirror) -> set[str]:
        return {shifted(address, group, FIRST) for address in one.source.split(",")}

    same = [(group, one) for group, one in known if nodes(group, one) & nodes(*named[0])]
    is_clear = len({group for group, _ in same}) == len(same)
    return [clients[group].forget_mirror(one.cluster) for group, one in (same if is_clear else named)]
