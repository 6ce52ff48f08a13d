"""How many sessions a caller may have: by its name and by its grant, and as one of their tokens."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final, NamedTuple

from keelfs.core.access.grant import ALL_VOLUMES
from keelfs.metaserver.access.caller import name_of
from keelfs.metaserver.access.permit import Permit
from keelfs.metaserver.access.policy import Policy, covering_grant
from keelfs.metaserver.limits.owners import CERTIFICATE, COMMANDS, owner_of, reserves

#: One name leaves half of the server's sessions to others, but at most this many.
RESERVE_MAX: Final = 4096


class Occupant(NamedTuple):
    """A session that is open or being opened. `permit` is None until its client has reached this leader."""

    identity: str
    volume: int
    permit: Permit | None


class SessionShare(NamedTuple):
    """The sessions of a token or a directory, which must leave `reserve` of a limit to others."""

    reserve: int
    counts: Callable[[Occupant], bool]
    whose: str


class SessionLimit(NamedTuple):
    """A limit of `most` on the sessions for which `counts` is true. All of them have the name `whose`."""

    most: int
    counts: Callable[[Occupant], bool]
    whose: str
    parts: tuple[SessionShare, ...] = ()  # the narrowest first


def of_name(policy: Policy, name: str, sessions_max: int) -> int:
    """The server's sessions without a reserve for other names, unless the name's grants state more."""
    stated = sum([one.sessions for one in policy.grants_of_name(name)])
    return max(sessions_max // 2, sessions_max - RESERVE_MAX, stated, 1)


def of_permit(policy: Policy, permit: Permit, name_max: int) -> list[SessionLimit]:
    """The limits for one more session, the narrowest first. `name_max` 0: the name has none."""
    caller, path = permit.caller.as_mount(permit.path)
    grant = policy.mount_grant(replace(caller, limit=None, mirror=None), permit.volume, path)
    grants = policy.grants(caller)

    def applies(other: Permit) -> bool:
        return covering_grant(grants, other.volume, other.caller.as_mount(other.path)[1]) == grant

    def has_name(one: Occupant) -> bool:
        return name_of(one.identity) == caller.name

    def has_grant(one: Occupant) -> bool:
        is_in_volume = grant.volume == ALL_VOLUMES or one.volume == permit.subtree.volume
        return is_in_volume and has_name(one) and (one.permit is None or applies(one.permit))

    limits = ((grant.sessions, has_grant), (name_max, has_name))
    return [SessionLimit(most, counts, caller.name, _parts(permit, most)) for most, counts in limits if most]


def _parts(permit: Permit, most: int) -> tuple[SessionShare, ...]:
    owner, (of_token, of_place) = owner_of(permit.caller), reserves(most)
    if owner == CERTIFICATE:
        return ()

    def has_token(one: Occupant) -> bool:
        return one.permit is not None and owner_of(one.permit.caller) == owner

    def has_place(one: Occupant) -> bool:
        return one.permit is not None and owner_of(one.permit.caller).place == owner.place

    is_user = owner.place == COMMANDS
    token, place = ("this user", "the pool for users' commands") if is_user else ("this token", "the directory of this token")
    return SessionShare(of_token, has_token, token), SessionShare(of_place, has_place, place)
