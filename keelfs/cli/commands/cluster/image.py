"""`keelfs cluster image save|show|restore`: backups of the metadata."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from keelfs.admin_client import asked
from keelfs.base.console import command, emit_fields, emit_json, say, size_text, time_text
from keelfs.base.terminal import byte_progress
from keelfs.cli.command import Group
from keelfs.cli.commands.cluster.options import DataOption, NodeAccess, NodeAddresses, settings_given
from keelfs.cli.commands.shared_options import AdminOption, JsonOption, ServerArgument

FileArgument = Annotated[Path, typer.Argument(metavar="FILE", help="State image file.")]


def save(
    file: FileArgument,
    server: ServerArgument = "",
    force: Annotated[bool, typer.Option("--force", help="Replace FILE if it exists.")] = False,
    admin_at: AdminOption = "",
    as_json: JsonOption = False,
) -> None:
    """Save the metadata of all volumes to a file. The cluster may be in use."""
    from keelfs.admin.node.image_download import download

    with asked(server, admin_at) as client:
        saved = download(client.save_image(), file, replace=force, progress=byte_progress)
    if as_json:
        emit_json({"file": str(file), "index": saved.index, "size": saved.size, "checksum": saved.checksum})
    else:
        emit_fields((("file", file), ("index", saved.index), ("size", size_text(saved.size)), ("checksum", saved.checksum)))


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
    facts = describe(file)
    if as_json:
        emit_json(facts)
        return
    shown = {
        "created_ns": ("created", time_text(facts["created_ns"])),
        "size": ("size", size_text(facts["size"])),
        "members": ("members", ", ".join(member["name"] for member in facts["members"])),
    }
    emit_fields(shown.get(key, (key, value)) for key, value in facts.items())


def restore(file: FileArgument, data: DataOption, at: Group[NodeAddresses], access: Group[NodeAccess]) -> None:
    """Create a cluster from a state image. An empty directory becomes its first node."""
    from keelfs.admin.node import node_directory

    made = settings_given(at, access)
    size = file.stat().st_size if file.is_file() else 0
    with byte_progress("restoring", size) as advance:
        header = node_directory.restore(file, data, made, lambda count: advance(count, size))
    say(
        f"{data} is node {at.name}, the first of a new cluster with everything up to index {header.index}; start it with: "
        f"{command('server', '--data', data)}"
    )
    say("file data was not checked: data that was deleted, overwritten or compacted after the state image may be gone (EIO)")
    say(f"list the affected files with: {command('fsck', 'URL')}")
