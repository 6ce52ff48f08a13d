"""Computes the limits on a caller's sessions: one per identity name, one per grant, and a token's share of each limit."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final, NamedTuple

from keelfs.core.access.grant import ALL_VOLUMES
from keelfs.metaserver.access.caller import name_of
from keelfs.metaserver.access.permit import Permit
from keelfs.metaserver.access.policy import Policy, covering_grant
from keelfs.metaserver.limits.owners import CERTIFICATE, COMMANDS, owner_of, reserves

#: Half of the server's limit on sessions, but at most this many, is reserved for identities other than the caller.
RESERVE_MAX: Final = 4096


class Occupant(NamedTuple):
    """A session that is open or being opened. `permit` is None until its client has reached this leader."""

    identity: str
    volume: int
    permit: Permit | None


class SessionShare(NamedTuple):
    """The part of a SessionLimit that one token or directory may use.

    The sessions for which `counts` is true must leave `reserve` sessions free for the identity's other clients.
    """

    reserve: int
    counts: Callable[[Occupant], bool]
    name: str


class SessionLimit(NamedTuple):
    """Allows at most `maximum` sessions for which `counts` is true. All of them belong to the identity `name`."""

    maximum: int
    counts: Callable[[Occupant], bool]
    name: str
    parts: tuple[SessionShare, ...] = ()  # the narrowest first


def of_name(policy: Policy, name: str, sessions_max: int) -> int:
    """Return a name's limit of sessions: the server's limit minus a reserve for other names, or more if its grants say so."""
    granted_sessions = sum([grant.sessions for grant in policy.grants_of_name(name)])
    return max(sessions_max // 2, sessions_max - RESERVE_MAX, granted_sessions, 1)


def of_permit(policy: Policy, permit: Permit, name_max: int) -> list[SessionLimit]:
    """Return the limits that a new session must fit, the narrowest first.

    A `name_max` of 0 means that the name has no limit.
    """
    caller, path = permit.caller.as_mount(permit.path)
    grant = policy.mount_grant(replace(caller, limit=None, mirror=None), permit.volume, path)
    grants = policy.grants(caller)

    def applies(other: Permit) -> bool:
        return covering_grant(grants, other.volume, other.caller.as_mount(other.path)[1]) == grant

    def has_name(occupant: Occupant) -> bool:
        return name_of(occupant.identity) == caller.name

    def has_grant(occupant: Occupant) -> bool:
        is_in_volume = grant.volume == ALL_VOLUMES or occupant.volume == permit.subtree.volume
        return is_in_volume and has_name(occupant) and (occupant.permit is None or applies(occupant.permit))

    limits = ((grant.sessions, has_grant), (name_max, has_name))
    return [SessionLimit(maximum, counts, caller.name, _parts(permit, maximum)) for maximum, counts in limits if maximum]


def _parts(permit: Permit, maximum: int) -> tuple[SessionShare, ...]:
    owner = owner_of(permit.caller)
    token_reserve, place_reserve = reserves(maximum)
    if owner == CERTIFICATE:
        return ()

    def has_token(occupant: Occupant) -> bool:
        return occupant.permit is not None and owner_of(occupant.permit.caller) == owner

    def has_place(occupant: Occupant) -> bool:
        return occupant.permit is not None and owner_of(occupant.permit.caller).place == owner.place

    is_user = owner.place == COMMANDS
    token, place = ("this user", "the pool for users' commands") if is_user else ("this token", "the directory of this token")
    return SessionShare(token_reserve, has_token, token), SessionShare(place_reserve, has_place, place)
