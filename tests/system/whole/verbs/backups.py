"""Backups, rehearsals and restores of one volume, and the disasters after which the whole cluster is restored."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import shutil
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import PurePath
from typing import Final

from keelfs.base.exit_codes import ExitCode
from tests.kit.outcomes import errno_of
from tests.kit.real.sites import await_copy, await_fetch, without_stores
from tests.kit.real.suspensions import SuspendedTokens
from tests.kit.waiting import wait_for
from tests.system.whole.model import AREAS, VOLUMES, Backup, volume_of
from tests.system.whole.plan import Kind, verb
from tests.system.whole.step import ROOT, SIZES, Step
from tests.system.whole.tree import build, require_equal
from tests.system.whole.verbs import changelog, checks, files
from tests.system.whole.world import MOUNTS, RECOVERY_S

_BACKUPS_MAX: Final = 4


def _back_up(step: Step, volume: str) -> None:
    [backup] = json.loads(step.command("backup", "run", step.world.cluster.url_of(volume), "--json"))
    step.model.backups.append(Backup(backup["name"], volume, step.model.tree(VOLUMES[volume])))


def _make_room(step: Step) -> None:
    while len(step.model.backups) >= _BACKUPS_MAX:
        delete_backup(step)


@verb(Kind.COMMAND, weight=2)
def back_up(step: Step) -> None:
    _make_room(step)
    _back_up(step, step.pick(list(VOLUMES)))


@verb(Kind.COMMAND, weight=0.7)
def delete_backup(step: Step) -> None:
    backups = step.model.backups
    old = backups.pop(index := step.pick(range(len(backups))))
    step.log(f"deletes backup {index}, of {old.volume}")
    step.command(
        "backup", "delete", step.world.cluster.url_of(old.volume), old.name, "--yes", done="no backup", is_logged=False
    )


@verb(Kind.ALONE, weight=1.5)
def restore_backup(step: Step) -> None:
    """Restore an earlier backup or the latest state as a new volume that shares the original's objects, and compare it."""
    backups, volume = step.model.backups, step.pick(list(VOLUMES))
    index = step.pick(range(len(backups) + 1))
    if index == len(backups):
        step.world.sync(MOUNTS)
        step.world.await_archive()
    backup = backups[index] if index < len(backups) else Backup("latest", volume, step.model.tree(VOLUMES[volume]))
    step.log(f"backup {index} of {len(backups)}, of {backup.volume}")
    _compare_copy(step, backup)


def _compare_copy(step: Step, backup: Backup) -> None:
    cluster = step.world.cluster
    url, options = cluster.url_of(f"restored{step.number}"), ("--volume", backup.volume, "--backup", backup.name)
    step.command("backup", "restore", step.pick([cluster.store, cluster.address]), url, *options, is_logged=False)
    with step.world.fresh_mount(url) as top:
        require_equal(top, backup.tree)
    step.command("volume", "destroy", url, "--force", "--yes")


@verb(Kind.ALONE, weight=0.7)
def load_older_dump(step: Step) -> None:
    """Dump a directory, overwrite its file, and load the dump after a garbage collection."""
    cluster, place = step.world.cluster, step.pick(AREAS) / f"dumped{step.number}"
    source, url = cluster.url_of(volume_of(place)), cluster.url_of(f"loaded{step.number}")
    step.call(os.mkdir, place, user=ROOT)
    step.call(files.replace, place / "file", step.data(step.rng.randint(*SIZES[2:4])), user=ROOT)
    step.world.sync(MOUNTS)
    expected, file = (step.model.top / place / "file").read_bytes(), cluster.home / f"dump{step.number}"
    dump = json.loads(step.command("volume", "dump", step.top / place, file, "--json", is_logged=False))
    step.call(files.replace, place / "file", step.data(), user=ROOT)
    step.world.sync(MOUNTS)
    step.world.await_archive()
    step.command("gc", source, "--delete", "--older-than", "0s")
    step.command("volume", "load", file, url, is_logged=False)
    step.command("volume", "dumps", source, "--release", dump["id"], is_logged=False)
    with step.world.fresh_mount(url) as top:
        assert (top / "file").read_bytes() == expected, f"the dump of {place} has other data"
    step.command("volume", "destroy", url, "--force", "--yes")


@verb(Kind.UPKEEP, weight=1)
def rehearse(step: Step) -> None:
    step.command("backup", "verify", step.world.cluster.address)


# -- disasters -----------------------------------------------------------------------------------------------------------------


@verb(Kind.ALONE, weight=0.4)
def lose_servers(step: Step) -> None:
    """Lose all servers once the backups have caught up, and restore the cluster.

    Sometimes the restored cluster is lost again at once. Of two suspended tokens, the restored cluster must refuse only the
    token whose revocation was repeated.
    """
    world = step.world
    tokens = SuspendedTokens(world.cluster, world.cluster.url)
    world.sync(MOUNTS)
    changelog.compare(step)
    world.await_archive()
    world.lose_servers()
    if step.pick([True, False]):
        step.command("backup", "verify", world.cluster.store)
    if step.pick([True, False, False]):
        node = _restore(step)
        if step.pick([True, False]):
            step.log("it runs, and is lost too")
            world.cluster.nodes[node].start()
        world.lose_servers()
    world.rebuild(_restore(step))
    assert (refused := tokens.refused()) == {"saved"}, f"the restored cluster refuses these tokens: {refused}"
    changelog.check_restore(step)
    checks.compare_warm_mounts(step)
    step.claim_volumes()


@verb(Kind.ALONE, weight=0.25)
def promote_mirror_that_is_behind(step: Step) -> None:
    """Lose the site while the mirror lacks the data of new files. The mirror fetches it when the stores are back.

    The test needs its three nodes, so it then drops the promoted mirror, and restores the cluster.
    """
    world, mirror, name = step.world, step.world.mirror, f"behind{step.number}"
    world.close_files(step.model.open_files)
    mirror.stop()
    for area in AREAS:
        step.call(files.replace, area / name, step.data(300_000), user=ROOT)
    world.sync(MOUNTS)
    world.await_archive()
    with without_stores(world.cluster):
        mirror.start_nodes()
        await_copy(world.cluster, mirror, only_metadata=True)
        changelog.compare(step)
        world.lose_servers(but=mirror.plan.nodes[0].name)
        mirror.start_nodes()
        mirror.leader()
        step.command("mirror", "promote", mirror.address, "--yes", "--force", is_logged=False)
        lacking = json.loads(step.command("mirror", "missing", mirror.address, "--json", is_logged=False))["files"]
        assert sum(file["path"].endswith(name) and file["place"] == "live" for file in lacking) == len(AREAS), lacking
        assert world.cluster.keelfs("status", "--check", mirror.address, check=False).returncode
    await_fetch(mirror)
    with without_stores(world.cluster):
        checks.compare_everything(step, world.cluster.mount("promoted", url=mirror.url))
        world.cluster.unmount("promoted")
    world.lose_servers()
    world.rebuild(_restore(step))
    changelog.check_restore(step)
    step.claim_volumes()


@verb(Kind.ALONE, weight=0.25)
def restore_earlier_state(step: Step) -> None:
    """Restore the cluster to an earlier time, and then claim its volumes.

    Without the claim, the hold after a start would keep all old objects for longer than a run lasts, and so hide whether the
    backups of the lost changes keep theirs.
    """

    def mark() -> Callable[[], None]:
        marked_time = datetime.fromtimestamp(step.model.ages.now_ns() / 1e9, UTC).isoformat()

        def roll_back() -> None:
            step.world.lose_servers()
            step.log("--until that time")
            step.world.rebuild(_restore(step, "--until", marked_time))

        return roll_back

    if step.model.has_future_log:  # `--until` would stop at the jump. A restored cluster starts a new log
        lose_servers(step)
    _go_back(step, mark, keeps_changelog=False)
    step.claim_volumes()


@verb(Kind.ALONE, weight=0.25)
def recover_from_old_node(step: Step) -> None:
    """Recover the cluster from its only surviving node, which was down during the last changes."""
    world, cluster = step.world, step.world.cluster
    node = step.pick(list(cluster.nodes))

    def mark() -> Callable[[], None]:
        step.command("cluster", "verify", cluster.address)  # so all nodes have all changes
        step.log(f"stops {node}")
        cluster.nodes[node].stop()
        return roll_back

    def roll_back() -> None:
        world.lose_servers(but=node)
        step.command("cluster", "recover", "--data", cluster.data(node), "--yes-i-accept-data-loss")
        world.rebuild(node, takes_ownership=True)

    _go_back(step, mark, keeps_changelog=True)


def _restore(step: Step, *options: str) -> str:
    """Restore the cluster on a random node, and return the node's name."""
    cluster = step.world.cluster
    node = cluster.place(step.pick(list(cluster.nodes)))
    step.log(f"restores the cluster on {node.name}")
    data_dir = cluster.data(node.name)
    node_options = ("--data", data_dir, "--name", node.name, "--listen", node.listen, "--certs", cluster.plan.certs)
    process = cluster.keelfs("backup", "restore", cluster.store, *node_options, *options, check=False)
    # Trash and snapshots may have been freed since then. The checks after this step detect any permanent loss.
    lacks_old_data = "--until" in options and process.returncode == ExitCode.PARTIAL and _lacks_only_data(process.stderr)
    assert not process.returncode or lacks_old_data, f"exit {process.returncode}\n{process.stdout}{process.stderr}"
    return node.name


@contextlib.contextmanager
def _surviving_writers(step: Step, paths: list[PurePath]) -> Iterator[None]:
    """Keep files open on a mount that outlives the servers, and require that writes fail afterwards."""
    cluster = step.world.cluster
    top = cluster.mount("survivor")
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.kill_mount, "survivor")
        writers = {path: os.open(top / path, os.O_WRONLY) for path in paths}
        for fd in writers.values():
            stack.callback(errno_of, os.close, fd)
        yield
        for path, fd in writers.items():
            wait_for(lambda path=path: not errno_of(os.listdir, top / path.parent), "the survivor's new session", RECOVERY_S)
            assert errno_of(os.write, fd, b"late") == errno.EIO, f"a writer of {path} goes on after the state has gone back"


def _lacks_only_data(stderr: str) -> bool:
    problems = stderr.partition("start it with:")[2].splitlines()[1:]
    return bool(problems) and all("the store lacks data" in problem for problem in problems)


def _go_back(step: Step, mark: Callable[[], Callable[[], None]], *, keeps_changelog: bool) -> None:
    """Roll the cluster back to an earlier state, losing changes that are already in the backups.

    `mark` records the current state, and returns a function that rolls back to it. A rollback does not guarantee data that was
    deleted in the meantime, so each volume is backed up first. The lost changes must stay listed: both the backups that were
    made among them, and one backup per volume with its final state.
    """
    world, model = step.world, step.model
    places = [next(area for area in AREAS if volume_of(area) == volume) / f"new{step.number}" for volume in VOLUMES]

    def write(*names: str) -> None:
        for file in (place / name for place in places for name in names):
            step.call(files.replace, file, step.data(step.rng.randint(*SIZES[2:4])), user=ROOT)
        world.sync(MOUNTS)

    world.close_files(model.open_files)
    _make_room(step)
    for place in places:
        step.call(os.mkdir, place, user=ROOT)
    write("kept", "rewritten")
    for volume in VOLUMES:
        _back_up(step, volume)
    readers = changelog.Rollback(step)
    trees, roll_back = {place: model.tree(place) for place in places}, mark()
    write("rewritten", "lost")
    _back_up(step, step.pick(list(VOLUMES)))
    write("lost", "last")
    readers.read_doomed_changes()
    final_trees = {volume: model.tree(top) for volume, top in VOLUMES.items()}
    with _surviving_writers(step, [place / "rewritten" for place in places]):
        world.await_archive()
        before = set(world.listed.archive.volumes()[1])
        roll_back()
    for place, tree in trees.items():
        shutil.rmtree(model.top / place)
        build(tree, model.top / place)
    added = world.listed.archive.describe(set(world.listed.archive.volumes()[1]) - before)
    final_backups = sorted((backup.volume, backup.name) for backup in added if backup.ends_timeline)
    assert [volume for volume, _ in final_backups] == sorted(VOLUMES), f"the lost changes are listed as {final_backups}"
    model.backups += [Backup(name, volume, final_trees[volume]) for volume, name in final_backups]
    readers.check(has_changelog=keeps_changelog)
    checks.compare_warm_mounts(step)
    _compare_copy(step, step.pick(model.backups[-len(VOLUMES) - 1 :]))


#: The verbs that take too long for `make test`.
SLOW: Final = (
    load_older_dump,
    rehearse,
    lose_servers,
    restore_earlier_state,
    recover_from_old_node,
    delete_backup,
    promote_mirror_that_is_behind,
)
