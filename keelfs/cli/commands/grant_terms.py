"""The options that control how, as whom and from where a directory may be mounted. Grants and tokens share them."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Annotated, ClassVar

import typer

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.core.access import grant as grants
from keelfs.core.access.grant import Grant, Mode
from keelfs.core.errors import FsError


@dataclass(frozen=True, slots=True)
class TermOptions:
    """What a grant or a token allows."""

    heading: ClassVar[str] = "Access"

    mode: Annotated[Mode, typer.Option("--mode", case_sensitive=False, help="What may be done with files.")] = Mode.READ_WRITE
    users: Annotated[
        str, typer.Option("--users", metavar="UID,...", help="Users the client may act as; needs --groups. Default: any.")
    ] = ""
    groups: Annotated[
        str, typer.Option("--groups", metavar="GID,...", help="Groups of these users; the first is the default.")
    ] = ""
    act_as: Annotated[str, typer.Option("--as", metavar="UID:GID", help="Map every user to this user and group.")] = ""
    networks: Annotated[
        list[str] | None,
        typer.Option("--from", metavar="CIDR", help="Allowed source addresses. May be repeated. Default: any."),
    ] = None
    snapshots: Annotated[bool, typer.Option("--snapshots", help="May create, delete and hold snapshots.")] = False

    def applied_to(self, grant: Grant) -> Grant:
        """Return a validated copy of `grant` with these terms. Raises ClientError."""
        users, groups = self.users, self.groups
        if self.act_as:
            if users or groups:
                raise ClientError("give either --as, or --users and --groups", exit_code=ExitCode.USAGE)
            users, _, groups = self.act_as.partition(":")
            if not (users and groups):
                raise ClientError("--as needs a user and a group, such as 1000:1000", exit_code=ExitCode.USAGE)
        grant = replace(
            grant, users=_numbers(users), groups=_numbers(groups), squash=bool(self.act_as), snapshots=self.snapshots
        )
        try:
            return grants.decode(grants.encode(replace(grant, mode=self.mode, networks=tuple(self.networks or ()))))
        except FsError as error:
            raise ClientError(error.detail, exit_code=ExitCode.USAGE) from error


def _numbers(text: str) -> tuple[int, ...]:
    try:
        return tuple(map(int, text.split(","))) if text else ()
    except ValueError:
        raise ClientError(f"give users and groups by number, not as {text!r}", exit_code=ExitCode.USAGE) from None
