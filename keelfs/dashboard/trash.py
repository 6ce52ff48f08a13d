"""The page of the trash, and its action."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from typing import Any, Final

from keelfs.admin.volume.trash_view import Removed, TrashView, WholeTrash
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.wording import counted
from keelfs.core.tree.trash import NAME as TRASH_NAME
from keelfs.dashboard import questions
from keelfs.dashboard.visit import FormFields, Visit
from keelfs.protos import admin_pb2
from keelfs.rpc.admin_client import AdminClient

EFFECT: Final = "It returns to its original path. A directory is restored with its removed contents. Nothing is replaced."
#: The largest trash from which the dashboard restores. Restoring a tree requires reading the whole trash.
RESTORE_INODES_MAX: Final = 100_000
_IN_TRASH: Final = re.compile(rb"^/%b/[^/]+/[^/]+/\d+-\d+-" % re.escape(TRASH_NAME))


async def removed_files(visit: Visit, volume: str) -> dict[str, Any]:
    reply = await visit.ask(questions.TRASH, volume, visit.query.text("search").encode(), visit.query.numbers("start"))
    return {"trash": reply, "entries": [(entry, _former_path(entry)) for entry in reply.entries]}


def question(query: FormFields) -> str:
    return f"Restore {_removed_name(query)} in volume {query.text('volume')}?"


def restore(client: AdminClient, query: FormFields, _: FormFields) -> str:
    volume = query.text("volume")
    if client.recent_trash(volume, b"", ()).inodes > RESTORE_INODES_MAX:
        raise ClientError(
            f"the trash holds more than {RESTORE_INODES_MAX:,} files; restore this one with `keelfs trash restore`"
        )
    view = TrashView(WholeTrash(client, volume))
    to_restore = [item for item in view.items if item.entry == query.raw("entry")]
    if not to_restore:
        raise ClientError("it is no longer in the trash", exit_code=ExitCode.NO_VOLUME)
    children: defaultdict[int, list[Removed]] = defaultdict(list)
    for item in view.items if to_restore[0].is_dir else ():
        if (above := view.above(item)) is not None:
            children[above.ino].append(item)
    for item in to_restore:  # the list grows during the iteration
        to_restore += view.newest(children.pop(item.ino, ()))
    outcomes = view.restore(to_restore)
    if failed := [outcome for outcome in outcomes if outcome.errno]:
        raise ClientError(
            f"{len(failed)} of {len(outcomes)} were not restored, such as {os.fsdecode(failed[0].path)}: "
            f"{os.strerror(failed[0].errno)}. `keelfs trash restore --to` restores into another directory"
        )
    return f"{counted(len(outcomes), 'file or directory is', 'files and directories are')} restored."


def _removed_name(query: FormFields) -> str:
    """Return the name of the removed file.

    The name comes from the trash entry itself, so that a forged link cannot show one name and restore another.
    """
    return os.fsdecode(query.raw("entry").split(b"-", 2)[-1])


def _former_path(entry: admin_pb2.RecentlyRemoved) -> bytes:
    """A removed entry's former path. An ellipsis stands for directories that are removed too, or were not found."""
    unknown = "…".encode()
    return (_IN_TRASH.sub(unknown + b"/", entry.directory) or unknown).rstrip(b"/") + b"/" + entry.name
