"""A reader of the changelog as a feature of the pair tests."""

from __future__ import annotations

import os
from pathlib import PurePosixPath

from keelfs.rpc.changes import Changes, WatchRefused
from tests.kit.real.cluster import VOLUME
from tests.kit.real.rebuilt_tree import RebuiltTree
from tests.pairs.place import Check, Place


def reader(place: Place) -> Check:
    """A reader of the place rebuilds its tree from the changes. Each check restarts it from its cursor."""
    path = str(PurePosixPath("/", place.stage.directory, place.name))
    tree, cursor = RebuiltTree(path), None

    def catch_up() -> None:
        nonlocal cursor
        with place.stage.cluster.admin() as client:
            changes = Changes(client, volume=VOLUME, path=os.fsencode(path), after=cursor, done=True, once=True)
            for change in changes:
                tree.apply(change)
            cursor = changes.cursor

    def check_history(since: str, owner: int) -> None:
        """The history of a removed file names the user of each change."""
        with place.stage.cluster.admin() as client:
            told = os.fsencode(f"{path}/told")
            changes = Changes(client, volume=VOLUME, path=told, after=since, done=True, once=True, former_files=True)
            made = [(change.op, change.uid) for change in changes if change.path == told]
        assert made == [(op, owner) for op in ("create", "commit_slices", "unlink")]

    def check(place: Place) -> None:
        nonlocal cursor
        with place.stage.cluster.admin() as client:
            since = client.changelog_stat(VOLUME).cursor
        (place.here / "told").write_bytes(b"news")
        owner = (place.there / "told").stat().st_uid
        try:
            catch_up()
        except WatchRefused as refusal:
            if refusal.reason not in place.stage.refusals:
                raise
            tree.forget()
            cursor = refusal.cursor
            catch_up()
        tree.compare(place.there)
        (place.here / "told").unlink()
        check_history(since, owner)

    catch_up()
    tree.forget()
    tree.compare(place.there)
    return check
