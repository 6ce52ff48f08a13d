"""`keelfs cluster image save|show|restore`: backups of the metadata."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from keelfs.admin_client import asked
from keelfs.base.console import command, emit_fields, emit_json, say, size_text, time_text
from keelfs.base.terminal import byte_progress
from keelfs.cli.command import Group
from keelfs.cli.commands.cluster.options import NO_NODE, DataOption, NodeAccess, NodeAddresses, settings_of
from keelfs.cli.commands.shared_options import AdminOption, GroupOption, JsonOption, ServerArgument

FileArgument = Annotated[Path, typer.Argument(metavar="FILE", help="State image file; a directory for several Raft groups.")]

_SHOWN: Final[dict[str, Callable[[Any], tuple[str, str]]]] = {
    "created_ns": lambda value: ("created", time_text(value)),
    "size": lambda value: ("size", size_text(value)),
    "members": lambda value: ("members", ", ".join(member["name"] for member in value)),
}


def save(
    file: FileArgument,
    server: ServerArgument = "",
    force: Annotated[bool, typer.Option("--force", help="Replace FILE if it exists.")] = False,
    group: GroupOption = None,
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Save the metadata of all volumes to a file. The cluster may be in use."""
    from keelfs.admin.node import group_images, groups
    from keelfs.admin.node.image_download import download

    with asked(server, admin_at) as client:
        only, *others = groups.chosen(client, group).values()
        if others:
            saved = group_images.save(client, file, replace=force, progress=byte_progress)
            images = {path: saved[number] for number, path in group_images.files(file).items()}
        else:
            images = {file: download(only.save_image(), file, replace=force, progress=byte_progress)}
    found = [
        {"file": str(path), "index": one.index, "size": one.size, "checksum": one.checksum} for path, one in images.items()
    ]
    _emit(found, as_json=as_json, as_list=bool(others))


def _emit(images: list[dict[str, Any]], *, as_json: bool, as_list: bool) -> None:
    if as_json:
        emit_json(images if as_list else images[0])
        return
    for facts in images:
        emit_fields(_SHOWN[key](value) if key in _SHOWN else (key, value) for key, value in facts.items())


def describe(file: Path) -> dict[str, Any]:
    """A state image file as JSON (schema in docs/reference/json.md); all of it is read and checked. Raises ClientError."""
    from keelfs.admin.node.image_download import inspect
    from keelfs.admin.node.node_directory import open_image

    with open_image(file) as reader:
        header, size = reader.header, reader.size
    with byte_progress("checking", size) as advance:
        checked = inspect(file, lambda count: advance(count, size))
    return {
        "file": str(file),
        "cluster_id": header.cluster_id,
        "index": header.index,
        "term": header.term,
        "created_ns": header.created_ns,
        "creator": header.creator,
        "members": [{"name": m.name, "client": m.client, "voter": m.voter} for m in header.membership.members],
        "digest": header.digest.hex(),
        "size": checked.size,
        "checksum": checked.checksum,
    }


def show(file: FileArgument, as_json: JsonOption = False) -> None:
    """Check a state image file and describe it."""
    from keelfs.admin.node import group_images

    images = group_images.files(file).values() if file.is_dir() else ()
    _emit([describe(one) for one in images or [file]], as_json=as_json, as_list=bool(images))


def restore(
    file: FileArgument,
    data: DataOption,
    at: Group[NodeAddresses] = NO_NODE,
    *,
    group: GroupOption = None,
    access: Group[NodeAccess],
) -> None:
    """Create a cluster from a state image. An empty directory becomes its first node."""
    from keelfs.admin.node import group_images

    if group is not None:
        group_images.require_no_single_server(data)
    made = settings_of(data, at, access)
    images = group_images.files(file) if file.is_dir() else {group: file}
    size = sum(path.stat().st_size for number, path in images.items() if group in (None, number) and path.is_file())
    with byte_progress("restoring", size) as advance:
        if group is None:
            header = group_images.restore(file, data, made, lambda count: advance(count, size))
        else:
            header = group_images.restore_group(file, data, made, group, lambda count: advance(count, size))
    what = "cluster" if group is None else f"Raft group {group}"
    say(
        f"{data} is node {made.name}, the first of a new {what} with everything up to index {header.index}; start it with: "
        f"{command('server', '--data', data)}"
    )
    say("file data was not checked: data that was deleted, overwritten or compacted after the state image may be gone (EIO)")
    say(f"list the affected files with: {command('fsck', 'URL')}")
