"""`keelfs volume attach|detach|junctions`, and helpers with which other commands find the junctions below a path."""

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
from keelfs.protocol.file_calls import FileCalls
from keelfs.rpc.mount_client import calls_for

if TYPE_CHECKING:
    from keelfs.rpc.admin_client import AdminClient

_LISTED_MAX = 5

_PlaceArgument = Annotated[
    str, typer.Argument(metavar="PATH|URL", help="A directory on a mount, or keel://host[:port]/volume/path.")
]


class Attached(NamedTuple):
    """A volume at a junction. `path` is relative to the queried directory, or empty if the servers do not know it."""

    path: str
    volume: str


def attach(
    volume: Annotated[str, typer.Argument(metavar="VOLUME", help="The name of a volume of the same cluster.")],
    target: _PlaceArgument,
    admin_at: AdminOption = "",
) -> None:
    """Make a volume appear as a directory of another volume. The directory must be empty; it is created if missing."""
    if "/" in volume:
        message = (
            f"{volume} is not the name of a volume; give the name, and then the directory: keelfs volume attach data mnt/data"
        )
        raise ClientError(message, exit_code=ExitCode.USAGE)
    from keelfs.rpc.admin_client import cluster_client  # slow to import

    url, path = _junction_at(target)
    with cluster_client(str(url), admin_at, target) as client:
        client.volume(volume)  # check that it exists: a junction stores only a name, so the servers would accept any
        protection = client.set_junction(url.volume, path, volume)
    say(f"volume {volume} is attached at {target}")
    say("warning: programs see no mount point there, so removing a directory above it can empty the volume")
    if protection:
        say(f"warning: the directory's own protection ({protection}) does not apply to the volume; set it again on {target}")


def detach(target: _PlaceArgument, admin_at: AdminOption = "") -> None:
    """Turn a junction into an empty directory. The attached volume keeps its files."""
    from keelfs.rpc.admin_client import cluster_client  # slow to import

    url, path = _junction_at(target)
    with cluster_client(str(url), admin_at, target) as client:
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
        junctions = (reachable if cross else direct)(client, url.volume, path)
    if as_json:
        emit_json([junction._asdict() for junction in junctions])
    else:
        emit_table("", ("path", "volume"), junctions)


def _junction_at(target: str) -> tuple[VolumeUrl, bytes]:
    """Like `volume_path`, but the path of a junction resolves to the junction itself, not to the attached volume's root."""
    if target.startswith(SCHEME):
        return volume_path(target)
    parent_name, name = os.path.split(located_name(target))
    parent = located(parent_name)
    require_mount(parent, "name a directory below a mountpoint, or its keel:// URL", f"the parent of {target}")
    url, path = volume_path(os.fspath(parent))
    return url, (path + b"/" + os.fsencode(name)).lstrip(b"/")


def below(client: FileCalls, volume: str, path: bytes, *, cross: bool) -> list[Attached]:
    """Return the volumes that are attached below a directory. Raises BelowJunction if `path` itself crosses a junction.

    With `cross`, follow junctions recursively, and list each volume once. Otherwise, return only the junctions in this volume,
    for `report_skipped`, or an empty list if the query fails.
    """
    try:
        return (reachable if cross else direct)(client, volume, path)
    except ClientError as error:
        if cross or isinstance(error, BelowJunction):
            raise
        return []


def require_no_junction(client: FileCalls, volume: str, path: bytes) -> None:
    """Raise BelowJunction if `path` crosses a junction, so that main.py reruns the command on the attached volume."""
    if path:
        below(client, volume, path, cross=False)


def root_of(url: VolumeUrl, attached: Attached) -> str:
    """The URL of an attached volume, at the same servers."""
    return str(replace(url, volume=attached.volume, subdir=b""))


def report_skipped(subject: str, junctions: list[Attached]) -> None:
    """Print the junctions that `subject`, such as "the grant", does not cross."""
    if junctions:
        listing = ", ".join(f"{plain(junction.path) or '?'} (volume {junction.volume})" for junction in junctions[:_LISTED_MAX])
        more = ", ..." if len(junctions) > _LISTED_MAX else ""
        count = counted(len(junctions), "junction", "junctions")
        say(f"{subject} stops at {count}: {listing}{more}; add --cross-junctions to include attached volumes")


def warn_if_attached(client: AdminClient, name: str) -> None:
    """Warn if other volumes have a junction to the volume `name`, which is about to be destroyed."""
    try:
        parents = [volume.name for group in client.each_group().values() for volume in group.own_list(attaching=name).volumes]
    except ClientError as error:
        say(f"warning: volume {name} may be attached in other volumes, which could not be asked: {error}")
        return
    if parents:
        say(
            f"warning: volume {name} is attached in {', '.join(parents)}. The junctions stay, and would show a new volume of "
            "that name; remove them with `keelfs volume detach`"
        )


def direct(client: FileCalls, volume: str, path: bytes) -> list[Attached]:
    """Return the junctions below a directory, without following them."""
    prefix_length = len(b"/" + path.strip(b"/")) + bool(path.strip(b"/"))
    return [
        Attached(os.fsdecode(junction.path[prefix_length:]), junction.target) for junction in client.junctions(volume, path)
    ]


def reachable(client: FileCalls, volume: str, path: bytes, *, is_lenient: bool = False) -> list[Attached]:
    """Return all volumes that are reachable from a directory through junctions, each once.

    With `is_lenient`, two errors become warnings: a volume that does not exist is still returned, and a volume for which the
    caller has no grant is omitted.
    """
    queue, seen = direct(client, volume, path), {volume}
    volumes = []
    for junction in queue:  # breadth-first: the loop appends to the queue
        if junction.volume not in seen:
            seen.add(junction.volume)
            try:
                queue += [
                    Attached(f"{junction.path}/{nested.path}", nested.volume) for nested in direct(client, junction.volume, b"")
                ]
            except ClientError as error:
                if not is_lenient:
                    raise
                if error.exit_code == ExitCode.DENIED:
                    say(
                        f"warning: volume {junction.volume} is left out, because you have no grant for it; ask an administrator"
                    )
                    continue
                if error.exit_code != ExitCode.NO_VOLUME:
                    problem = f"cannot list the junctions of volume {junction.volume}"
                    message = f"{problem}; repeat the command when it answers: {error}"
                    raise ClientError(message, exit_code=error.exit_code) from error
                say(f"warning: volume {junction.volume} is attached, but does not exist")
            volumes.append(junction)
    return sorted(volumes)
