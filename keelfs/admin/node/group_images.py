"""The state images of all Raft groups of a cluster: a directory with N.image for each group.

The images are of different moments. So a volume that moves meanwhile could be in two of them, or in none, and `save` fails.
The first group is saved last, so that its catalog knows the volumes of all other images.
"""

from __future__ import annotations

import os
import re
import secrets
import shutil
from typing import TYPE_CHECKING, Final

from keelfs.admin.node import group_directory, groups, node_directory
from keelfs.admin.node.image_download import download
from keelfs.base.console import command
from keelfs.base.directory_syncs import sync_directory
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.core.cluster import catalog
from keelfs.core.cluster.catalog import FIRST

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping
    from pathlib import Path

    from keelfs.admin.node.image_download import Saved
    from keelfs.admin.node.node_settings import NodeSettings
    from keelfs.admin_client import AdminClient
    from keelfs.base.forked import Progress
    from keelfs.metaserver.store.layered import LayeredStore
    from keelfs.raft.image.file import ImageHeader

_NAME: Final = re.compile(r"([1-9][0-9]?)\.image")
_OF_OTHERS: Final = frozenset({group_directory.GROUPS, group_directory.STARTED, "lost+found"})


def files(directory: Path) -> dict[int, Path]:
    """The images in a directory, by group. Raises OSError."""
    return dict(sorted((int(found[1]), directory / found[0]) for found in map(_NAME.fullmatch, os.listdir(directory)) if found))


def save(client: AdminClient, target: Path, *, replace: bool, progress: Progress) -> dict[int, Saved]:
    """Write the directory, which appears when it is complete. `replace`: an earlier image, or directory of images. Raises
    ClientError."""
    draft, former = (target.absolute().with_name(f".{target.name}.{secrets.token_hex(4)}.{end}") for end in ("part", "old"))
    try:
        if os.path.lexists(target) and not replace:
            raise ClientError(f"{target} exists; give --force to replace it, or another name")
        if target.is_dir() and len(files(target)) != len(os.listdir(target)):
            raise ClientError(f"{target} has other files than state images; give another name")
        clients, saved = client.each_group(), {}
        before = _places(clients)
        draft.mkdir(0o700)
        for group in sorted(clients, reverse=True):
            with groups.named(group, clients):
                saved[group] = download(clients[group].save_image(), draft / f"{group}.image", progress=progress)
        _require_unmoved(client, clients, before)
        if os.path.lexists(target):
            target.rename(former)
        draft.rename(target)
        sync_directory(draft.parent)
        if former.is_dir() and not former.is_symlink():
            shutil.rmtree(former)
        former.unlink(missing_ok=True)
        return dict(sorted(saved.items()))
    except OSError as error:
        raise ClientError(f"cannot write {target}: {error.strerror}") from error
    finally:
        shutil.rmtree(draft, ignore_errors=True)


def _places(clients: Mapping[int, AdminClient]) -> set[tuple[str, int, int, int]]:
    """The name, id, group and number of moves of each volume."""
    found = set()
    for group, client in clients.items():
        with groups.named(group, clients):
            found |= {(one.name, one.id, group, one.moves) for one in client.own_volumes()}
    return found


def _require_unmoved(client: AdminClient, clients: Mapping[int, AdminClient], before: set[tuple[str, int, int, int]]) -> None:
    """A volume with the same place before and after was there all the time, because its number of moves only grows."""
    after = _places(clients)
    moved = {name for name, _, _, moves in after - before if moves}
    moved |= {name for name, number, _, _ in before - after if _exists(client, name, number)}
    why = f"volume {min(moved)} has moved to another Raft group" if moved else ""
    if client.each_group().keys() != clients.keys():
        why = "a Raft group was added"
    if client.mirror_status().mirrors:  # its groups follow their sources independently
        why = next(iter(groups.half_moves(client)), why)
    if why:
        raise ClientError(f"nothing was saved, because the state images do not fit together: {why}. Repeat the command")


def _exists(client: AdminClient, name: str, number: int) -> bool:
    try:
        return client.volume(name).id == number
    except ClientError as error:
        return error.exit_code != ExitCode.NO_VOLUME


def restore(source: Path, data: Path, made: NodeSettings, advance: Callable[[int], None]) -> ImageHeader:
    """A new cluster of this node alone, from the image of a cluster with one group or from a directory of images. Returns the
    first group's header. Raises ClientError; the same call again starts over."""
    images = files(source) if source.is_dir() else {FIRST: source}
    if FIRST not in images:
        raise ClientError(f"{source} has no file {FIRST}.image", exit_code=ExitCode.USAGE)
    if (data / group_directory.STARTED).exists():
        why = f"{data} is not empty: it has Raft groups. Use an empty directory, or restore one group with --group"
        raise ClientError(why, exit_code=ExitCode.USAGE)
    if len(images) > 1:
        node_directory.check_settings(data, made)
        node_directory.begin_restore(data)
        shutil.rmtree(data / group_directory.GROUPS, ignore_errors=True)
    for group in images.keys() - {FIRST}:
        restore_group(images[group], data, made, group, advance)
    return node_directory.restore(images[FIRST], data, made, advance, _check(images[FIRST], FIRST, images))


def require_no_single_server(data: Path) -> None:
    """A restored group is a cluster's, and a node's groups are all of one kind. Raises ClientError."""
    is_whole = group_directory.lock(data).parent.exists() and not (data / node_directory.UNFINISHED_NAME).exists()
    if is_whole and not node_directory.is_node(data):
        init = command("cluster", "init", "--data", data, "--name", "NAME", "--listen", "HOST:PORT")
        why = f"{data} belongs to a single server, which cannot restore one Raft group. Stop it, and first run: {init}"
        raise ClientError(why, exit_code=ExitCode.USAGE)


def restore_group(source: Path, data: Path, made: NodeSettings, group: int, advance: Callable[[int], None]) -> ImageHeader:
    """Make the node the only member of one group, with the state of its image. Raises ClientError."""
    file = source / f"{group}.image" if source.is_dir() else source
    directory, settings = group_directory.path(data, group), group_directory.settings(made, group)
    if group == FIRST and data.is_dir() and set(os.listdir(data)) <= _OF_OTHERS:
        (data / node_directory.UNFINISHED_NAME).touch()  # so that the directory counts as empty
    return node_directory.restore(file, directory, settings, advance, _check(file, group, None))


def _check(file: Path, group: int, at_hand: Collection[int] | None) -> Callable[[LayeredStore, ImageHeader], None]:
    """`at_hand`: the groups that are restored with it, if that must be all."""

    def check(store: LayeredStore, header: ImageHeader) -> None:
        if (own := catalog.own_group(store)) != group and (catalog.exists(store) or at_hand is not None):
            why = f"{file} is a state image of Raft group {own}, not {group}; restore it with --group {own}"
            raise ClientError(why, exit_code=ExitCode.USAGE)
        if at_hand is not None and (lacking := [one.number for one in catalog.groups(store) if one.number not in at_hand]):
            raise ClientError(
                f"the state image of Raft group {lacking[0]} is missing. Give the directory that "
                f"'{command('cluster', 'image', 'save')}' has written, or restore one group alone with --group",
                exit_code=ExitCode.USAGE,
            )

    return check
