"""Finds and asks all Raft groups of a cluster, for views that must also work while some groups do not.

The list may come from any group's copy of the catalog, so it can lack a new group. Whatever deletes or changes something
must use `AdminClient.each_group`, which asks the first group and fails without it.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor, as_completed, wait
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Generic, TypeVar

from keelfs.admin_client import AdminClient
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.core.cluster.catalog import FIRST
from keelfs.metaserver.groups.addresses import shifted
from keelfs.protocol.volume_lists import all_volumes, joined_volumes

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
    from contextlib import AbstractContextManager

    from keelfs.protos import admin_pb2

    #: Gets one admin address, or those of one group.
    Connect = Callable[[Sequence[str]], AbstractContextManager[AdminClient]]

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

#: For so long a live view waits for the slowest group.
PATIENCE_S: Final = 4.0
#: If the first group is silent, its nodes are asked at the ports of these.
_BESIDE: Final = (2, 3)
_THREADS: Final = 16


@dataclass(frozen=True, slots=True)
class Gathered(Generic[T_co]):
    """A value gathered from the Raft groups. `missing`: the groups whose part it lacks, and why."""

    value: T_co
    missing: Mapping[int, ClientError]

    def notes(self) -> list[str]:
        return [f"Raft group {number} does not answer: {error}" for number, error in self.missing.items()]

    def require_all(self, what: str) -> None:
        """Raise ClientError with the exit code PARTIAL if a group is missing. Call this after showing `value`."""
        if self.missing:
            why = f"the {what} of {in_words(self.missing)} are missing; see `keelfs status`. {self.notes()[0]}"
            raise ClientError(why, exit_code=ExitCode.PARTIAL)


def in_words(numbers: Collection[int]) -> str:
    return f"Raft group{'s' * (len(numbers) > 1)} {', '.join(map(str, numbers))}"


def find(
    addresses: Sequence[str],
    connect: Callable[[str], AbstractContextManager[AdminClient]],
    known: Iterable[admin_pb2.RaftGroup] = (),
) -> list[admin_pb2.RaftGroup] | None:
    """The groups and their addresses; empty in a cluster with one group. None if no node tells. `known`: an earlier result."""
    found = _first_list([(at, 0) for at in addresses], connect)
    return find_others(addresses, connect, known) if found is None else found


def find_others(
    addresses: Sequence[str],
    connect: Callable[[str], AbstractContextManager[AdminClient]],
    known: Iterable[admin_pb2.RaftGroup] = (),
) -> list[admin_pb2.RaftGroup] | None:
    """Ask the other groups for the list of groups, when the first one is silent at these addresses."""
    others = [(at, one.number) for one in known if one.number != FIRST for at in one.admin]
    guessed = [(shifted(at, FIRST, n), n) for n in _BESIDE for at in addresses if at.rpartition(":")[2].isdecimal()]
    return _first_list(others or guessed, connect)


def _first_list(
    places: Sequence[tuple[str, int]], connect: Callable[[str], AbstractContextManager[AdminClient]]
) -> list[admin_pb2.RaftGroup] | None:
    """The first list of groups to arrive. `places`: addresses, each with the group that must answer there; 0 = any."""

    def listed(address: str, number: int) -> list[admin_pb2.RaftGroup] | None:
        try:
            with connect(address) as node:
                reply = node.copied_groups()
        except ClientError:
            return None
        is_new = reply.own > FIRST and not reply.groups  # it has not copied the catalog yet
        return list(reply.groups) if number in (0, reply.own) and not is_new else None

    pool = ThreadPoolExecutor(_THREADS, "find")
    try:
        lists = (one.result() for one in as_completed([pool.submit(listed, *place) for place in places]))
        return next((one for one in lists if one is not None), None)
    finally:
        pool.shutdown(wait=False, cancel_futures=True)


def ask(numbers: Collection[int], call: Callable[[int], T], limit_s: float | None = None) -> Gathered[dict[int, T]]:
    """Call all groups at once. A call that takes longer than `limit_s` is left to end by itself. Raises the first ClientError
    if no group answers."""
    pool = ThreadPoolExecutor(len(numbers) or 1, "groups")
    calls = {number: pool.submit(call, number) for number in numbers}
    pool.shutdown(wait=False)
    done = wait(calls.values(), limit_s).done
    found, missing = {}, {}
    for number, one in calls.items():
        if one not in done:
            missing[number] = ClientError(f"no answer within {limit_s:.0f} s", exit_code=ExitCode.UNAVAILABLE)
        elif isinstance(error := one.exception(), ClientError):
            missing[number] = error
        else:
            found[number] = one.result()
    if missing and not found:
        raise next(iter(missing.values()))
    return Gathered(found, missing)


def ask_leaders(
    groups: Iterable[admin_pb2.RaftGroup], connect: Connect, call: Callable[[AdminClient], T], limit_s: float | None = None
) -> Gathered[dict[int, T]]:
    """Run `call` through `ask` with a client for each group."""
    addresses = {one.number: tuple(one.admin) for one in groups}

    def of_group(number: int) -> T:
        if not addresses[number]:
            raise ClientError("only the first group knows its addresses", exit_code=ExitCode.UNAVAILABLE)
        with connect(addresses[number]) as client:
            client.group = number
            return call(client)

    return ask(addresses, of_group, limit_s)


def volumes(addresses: Sequence[str], connect: Connect) -> Gathered[list[admin_pb2.Volume]]:
    """The volumes of the groups that answer. Raises ClientError if none does."""
    try:
        with connect(addresses) as client:
            groups = list(client.copied_groups().groups)
            if not groups:
                return Gathered(client.own_volumes(), {})
    except ClientError as error:
        if error.exit_code != ExitCode.UNAVAILABLE or not (groups := find_others(addresses, connect) or []):
            raise
    lists = ask_leaders(groups, connect, AdminClient.own_list)
    if lists.missing:
        return Gathered(joined_volumes(one.volumes for one in lists.value.values()), lists.missing)
    with connect(groups[0].admin) as client:
        return Gathered(all_volumes(lists.value.values(), client.volume), {})
