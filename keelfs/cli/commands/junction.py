"""`keelfs volume attach|detach|junctions`, and how other commands find the junctions below a path."""

from __future__ import annotations

import os
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer

from keelfs.base.console import emit_json, emit_table, say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.printable import plain
from keelfs.base.wording import counted
from keelfs.cli.commands.shared_options import AdminOption, CrossOption, JsonOption
from keelfs.client.volume_url import SCHEME, BelowJunction, VolumeUrl
from keelfs.config.target import located, located_name, require_mount, volume_path
from keelfs.mount_client import calls_for
from keelfs.protocol.file_calls import FileCalls

if TYPE_CHECKING:
    from keelfs.admin_client import AdminClient

_NAMED_MAX = 5

_PlaceArgument = Annotated[
    str, typer.Argument(metavar="PATH|URL", help="A directory on a mount, or keel://host[:port]/volume/path.")
]


class Attached(NamedTuple):
    """A volume at a junction. `path`: from the directory that was asked about; empty if the servers cannot tell."""

    path: str
    volume: str


def attach(
    volume: Annotated[str, typer.Argument(metavar="VOLUME", help="The name of a volume of the same cluster.")],
    target: _PlaceArgument,
    admin_at: AdminOption = "",
) -> None:
    """Show a volume as a directory of another. The directory must be empty, or is created."""
    if "/" in volume:
        why = f"{volume} is not the name of a volume; give the name, and then the directory: keelfs volume attach data mnt/data"
        raise ClientError(why, exit_code=ExitCode.USAGE)
    from keelfs.admin_client import asked  # slow to import

    url, path = _junction_at(target)
    with asked(str(url), admin_at, target) as client:
        client.volume(volume)  # a junction knows only a name, so the servers would accept any
        hidden = client.set_junction(url.volume, path, volume)
    say(f"volume {volume} is attached at {target}")
    say("warning: programs see no mount point there, so removing a directory above it can empty the volume")
    if hidden:
        say(f"warning: the directory's own protection ({hidden}) does not apply to the volume; set it again on {target}")


def detach(target: _PlaceArgument, admin_at: AdminOption = "") -> None:
    """Turn a junction into an empty directory. The attached volume keeps its files."""
    from keelfs.admin_client import asked  # slow to import

    url, path = _junction_at(target)
    with asked(str(url), admin_at, target) as client:
        client.set_junction(url.volume, path, "")
    say(f"{target} is an empty directory now")


def list_junctions(
    target: _PlaceArgument = ".",
    cross: CrossOption = False,
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """List the junctions below a directory."""
    url, path = volume_path(target)
    with closing(calls_for(target, admin_at)) as client:
        found = (reached if cross else own)(client, url.volume, path)
    if as_json:
        emit_json([one._asdict() for one in found])
    else:
        emit_table("", ("path", "volume"), found)


def _junction_at(target: str) -> tuple[VolumeUrl, bytes]:
    """Like `volume_path`, but a junction means itself, not the root of its volume."""
    if target.startswith(SCHEME):
        return volume_path(target)
    above, name = os.path.split(located_name(target))
    require_mount(
        parent := located(above), "name a directory below a mountpoint, or its keel:// URL", f"the parent of {target}"
    )
    url, path = volume_path(os.fspath(parent))
    return url, (path + b"/" + os.fsencode(name)).lstrip(b"/")


def below(client: FileCalls, volume: str, path: bytes, *, cross: bool) -> list[Attached]:
    """The volumes attached below a directory: with `cross` all that it reaches, each once, otherwise its own junctions for
    `say_stops` (none if the servers do not tell). Raises BelowJunction if the path itself leads through one."""
    try:
        return (reached if cross else own)(client, volume, path)
    except ClientError as error:
        if cross or isinstance(error, BelowJunction):
            raise
        return []


def require_no_junction(client: FileCalls, volume: str, path: bytes) -> None:
    """Raise BelowJunction if the path leads through a junction, so that the command starts again (main.py)."""
    if path:
        below(client, volume, path, cross=False)


def root_of(url: VolumeUrl, attached: Attached) -> str:
    """The URL of an attached volume, at the same servers."""
    return str(replace(url, volume=attached.volume, subdir=b""))


def say_stops(what: str, found: list[Attached]) -> None:
    if found:
        named = ", ".join(f"{plain(one.path) or '?'} (volume {one.volume})" for one in found[:_NAMED_MAX])
        more = ", ..." if len(found) > _NAMED_MAX else ""
        say(f"{what} stops at {counted(len(found), 'junction', 'junctions')}: {named}{more}; --cross-junctions goes on")


def warn_if_attached(client: AdminClient, name: str) -> None:
    """Name the volumes with a junction to one that is about to be destroyed."""
    try:
        above = [one.name for group in client.each_group().values() for one in group.own_list(attaching=name).volumes]
    except ClientError as error:
        say(f"warning: volume {name} may be attached in other volumes, which could not be asked: {error}")
        return
    if above:
        say(
            f"warning: volume {name} is attached in {', '.join(above)}. The junctions stay, and would show a new volume of "
            "that name; remove them with `keelfs volume detach`"
        )


def own(client: FileCalls, volume: str, path: bytes) -> list[Attached]:
    skipped = len(b"/" + path.strip(b"/")) + bool(path.strip(b"/"))
    return [Attached(os.fsdecode(one.path[skipped:]), one.target) for one in client.junctions(volume, path)]


def reached(client: FileCalls, volume: str, path: bytes, *, is_lenient: bool = False) -> list[Attached]:
    """All volumes reached from a directory. `is_lenient`: only warn of a missing one, and omit one without a grant."""
    found, seen = own(client, volume, path), {volume}
    kept = []
    for one in found:  # it grows meanwhile
        if one.volume not in seen:
            seen.add(one.volume)
            try:
                found += [Attached(f"{one.path}/{more.path}", more.volume) for more in own(client, one.volume, b"")]
            except ClientError as error:
                if not is_lenient:
                    raise
                if error.exit_code == ExitCode.DENIED:
                    say(f"warning: volume {one.volume} is left out, because you have no grant for it; ask an administrator")
                    continue
                if error.exit_code != ExitCode.NO_VOLUME:
                    why = f"cannot list the junctions of volume {one.volume}; repeat the command when it answers: {error}"
                    raise ClientError(why, exit_code=error.exit_code) from error
                say(f"warning: volume {one.volume} is attached, but does not exist")
            kept.append(one)
    return sorted(kept)
