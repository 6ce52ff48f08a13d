"""Readers rebuild the volumes' trees from the changelog, and restart from their cursors at any node of either site.

A refusal fails the run, unless the test has caused it:

| refusal | cause |
|---|---|
| `moved` | at most once for each move of the volume |
| `trimmed` | the verb has removed the reader's next records from every node |
| `other-history` | the reader has seen changes that a rollback has undone. It must then be refused |

What the real system answers differs between runs, so it goes into the summary, and not into the list of steps.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Callable, Iterable
from typing import Final

from keelfs.admin.node import group_directory
from keelfs.metaserver.groups.addresses import shifted
from keelfs.rpc.changes import Change, Refusal, WatchRefused
from tests.kit.real.cluster import Cluster
from tests.kit.real.sites import await_copy
from tests.kit.waiting import wait_for
from tests.system.whole import trimming
from tests.system.whole.model import AREAS, VOLUMES
from tests.system.whole.plan import Kind, verb
from tests.system.whole.readers import Reader, count_of
from tests.system.whole.step import ROOT, Step
from tests.system.whole.tree import JUNCTION
from tests.system.whole.verbs import upkeep
from tests.system.whole.world import GROUPS, MOUNTS, RECOVERY_S

#: How many changes a reader takes before it is restarted.
_LIMITS: Final = (1, 2, 3, 10, 40)
_RESTARTS: Final = 3


def _count(step: Step, what: str, count: int = 1) -> None:
    step.model.tally["readers"][what] += count


def _connect(step: Step, reader: Reader, site: Cluster | None = None, *, once: bool | None = None) -> None:
    """Restart a reader at a random node of `site`, or of either site."""
    rng = step.readers_rng
    site = site or rng.choice([step.world.cluster, step.world.cluster, step.world.mirror])
    group = rng.choice([GROUPS[0], step.model.groups[reader.volume]])  # the first one refers the reader
    addresses = [shifted(node.admin, 1, group) for node in site.plan.nodes]
    rng.shuffle(addresses)
    reader.connect(addresses, once=rng.choice([True, False]) if once is None else once)


def _read(step: Step, reader: Reader, **options: int) -> WatchRefused | None:
    """Let a reader read, and return its refusal, if any."""
    cursor = reader.cursor
    try:
        changes = reader.read(**options)
    except WatchRefused as refusal:
        _count(step, f"refused as {refusal.reason}")
        return refusal
    except AssertionError as error:
        raise AssertionError(f"{reader}: {error}") from error
    _count(step, "changes", len(changes))
    _count(step, "restarts within an entry", any(count_of(change.cursor) == count_of(cursor) for change in changes[:1]))
    return None


def _read_across_moves(step: Step, reader: Reader, reconnect: Callable[[], None], **options: int) -> None:
    """Let a reader read. If its volume has moved, it does what the reference says."""
    while refusal := _read(step, reader, **options):
        if refusal.reason is Refusal.TRIMMED and step.is_disturbed:
            return  # the nodes that have the records may be down, so a later step tries again with the same cursor
        assert refusal.reason is Refusal.MOVED, f"{reader} is refused as {refusal.reason} for no reason: {refusal}"
        assert reader.moves, f"{reader} is told of a move that has not happened: {refusal}"
        reader.moves -= 1
        reader.cursor = refusal.cursor
        reader.tree.forget()
        reconnect()


def _read_some(step: Step, reader: Reader) -> None:
    for _ in range(_RESTARTS):
        _connect(step, reader)
        _read_across_moves(step, reader, lambda: _connect(step, reader), limit=step.readers_rng.choice(_LIMITS))


@verb(Kind.FILES, weight=8)
def read_changes(step: Step) -> None:
    reader = step.pick(step.world.readers)
    step.log(str(reader))
    if not reader.is_connected:
        _read_some(step, reader)


@verb(Kind.ALONE, weight=8)
def compare_readers(step: Step) -> None:
    """Compare each reader's tree with its volume. Some then keep a stream open during the next steps."""
    step.log("with the volumes")
    compare(step)
    stay(step, [reader for reader in step.world.readers if step.pick([True, False, False])])


def stay(step: Step, readers: Iterable[Reader]) -> None:
    """Open a live stream for these readers, which have caught up. It must outlast whatever happens until `compare`."""
    for reader in readers:
        _connect(step, reader, once=False)
        reader.stay()


def compare(step: Step, owner: Cluster | None = None) -> None:
    """Let the readers catch up at the site that owns the data. Their trees must then equal the volumes."""
    owner = owner or step.world.cluster
    for reader in step.world.readers:

        def connect(reader: Reader = reader) -> None:
            _connect(step, reader, owner, once=True)

        if reader.is_connected:
            with owner.admin() as client:
                newest = count_of(client.changelog_stat(reader.volume).cursor)
            _read_across_moves(step, reader, connect, until=newest)
            _count(step, "streams that stayed open")
        else:
            _read_some(step, reader)
        connect()
        _read_across_moves(step, reader, connect)
        reader.moves = 0
        try:
            counts = reader.tree.compare(step.world.submounts[step.mount].bare / reader.place, JUNCTION.__eq__)
        except AssertionError as error:
            raise AssertionError(f"{reader}: {error}") from error
        for what, count in counts.items():
            _count(step, f"names {what}", count)


def _work(step: Step, name: str) -> None:
    """Make a change that each reader must see."""
    for area in AREAS[::2]:
        step.call(os.mkdir, area / f"{name}{step.number}", user=ROOT)
    step.world.sync(MOUNTS)


def _skip_if_refused(step: Step, reader: Reader, *reasons: Refusal) -> bool:
    """Restart a reader. If it is refused for one of these reasons, give it the refusal's cursor and return True."""
    _connect(step, reader)
    refusal = _read(step, reader)
    if refusal is not None:
        assert refusal.reason in reasons, f"{reader} is refused as {refusal.reason}, not as {reasons}: {refusal}"
        reader.cursor = refusal.cursor
    return refusal is not None


# -- lost records --------------------------------------------------------------------------------------------------------------


@verb(Kind.ALONE, weight=0.7)
def move_between_changes(step: Step) -> None:
    """Move a volume whose readers have caught up. They miss no name, so they keep their trees even if they are refused."""
    world = step.world
    compare(step)
    upkeep.move_volume(step)
    _work(step, "moved")
    await_copy(world.cluster, world.mirror)
    for reader in world.readers:
        if reader.moves:
            reader.moves = 0
            _skip_if_refused(step, reader, Refusal.MOVED)
    compare(step)


@verb(Kind.ALONE, weight=0.4)
def trim_at_all_nodes(step: Step) -> None:
    _trim(step, spared="")


@verb(Kind.ALONE, weight=0.6)
def trim_at_all_nodes_but_one(step: Step) -> None:
    """The readers must find the one node that has their records, even if it is at the other site."""
    _trim(step, spared=step.pick([*step.pick([step.world.cluster, step.world.mirror]).nodes]))


def _trim(step: Step, spared: str) -> None:
    """Remove records that the readers lack from the nodes of both sites, except from `spared`."""
    world, volume = step.world, step.pick(list(VOLUMES))
    group = step.model.groups[volume]
    nodes = {name: site.data(name) for site in (world.cluster, world.mirror) for name in site.nodes}
    step.log(f"of group {group}, except at {spared or 'no node'}")
    directories = [group_directory.path(data, group) / trimming.DIRECTORY for name, data in nodes.items() if name != spared]

    def order(name: str) -> None:
        def is_obeyed() -> bool:
            os.utime(step.top / VOLUMES[volume])  # an idle server makes no checkpoints
            world.sync([step.mount])
            return not any((directory / name).exists() for directory in directories)

        for directory in directories:
            (directory / name).touch()
        wait_for(is_obeyed, f"the servers to {name}", RECOVERY_S, every_s=0.5)

    world.leaders()
    compare(step)
    _work(step, "trimmed")
    await_copy(world.cluster, world.mirror)
    order(trimming.BEGIN_FILE)
    world.await_archive()
    await_copy(world.cluster, world.mirror)
    order(trimming.KEEP_LAST_FILE)
    for reader in world.readers:
        if not spared and step.model.groups[reader.volume] == group and _skip_if_refused(step, reader, Refusal.TRIMMED):
            reader.tree.forget()
    compare(step)


def check_restore(step: Step) -> None:
    """Check readers that had every name of a cluster that was then restored from its backups, and so lost its changelog."""
    for reader in step.world.readers:
        # Its cursor may have passed an idle leader's housekeeping, which the backups lack. It has nothing to undo then.
        _skip_if_refused(step, reader, Refusal.OTHER_HISTORY, Refusal.TRIMMED)
        _skip_if_refused(step, reader, Refusal.TRIMMED)
    compare(step)


class Rollback:
    """The readers' part of a rollback. Create it just before the moment to which the cluster will go back."""

    def __init__(self, step: Step) -> None:
        compare(step)
        self._step = step
        self._spared = step.pick(step.world.readers)
        self._saved = {reader: (copy.deepcopy(reader.tree), reader.cursor) for reader in step.world.readers}
        self._first_lost: dict[Reader, Change] = {}

    def read_doomed_changes(self) -> None:
        """Let all readers but one see the changes that will be lost."""
        for reader in (reader for reader in self._saved if reader is not self._spared):
            _connect(self._step, reader, self._step.world.cluster, once=True)
            self._first_lost[reader] = next(change for change in reader.read() if change.session and change.path)

    def check(self, *, has_changelog: bool) -> None:
        """Require that those readers are refused at once, and can go on from where they are told that the histories part."""
        step = self._step
        _work(step, "after")
        for reader, first_lost in self._first_lost.items():
            tree, kept = self._saved[reader]
            cursor = reader.cursor
            _connect(step, reader)
            refusal = _read(step, reader)
            assert refusal is not None, f"{reader} has seen lost changes, but is not refused"
            assert (refusal.reason, reader.cursor) == (Refusal.OTHER_HISTORY, cursor), f"{reader} is told: {refusal}"
            assert refusal.cursor, f"{reader} is not told where the histories part: {refusal}"
            shared = range(count_of(kept), count_of(first_lost.cursor))
            assert count_of(refusal.cursor) in shared, f"the histories part in {shared}, but {reader} is told: {refusal}"
            reader.tree, reader.cursor = tree, refusal.cursor
        if not has_changelog:
            _skip_if_refused(step, self._spared, Refusal.TRIMMED)
        compare(step)


#: The verbs that take too long for `make test`.
SLOW: Final = (move_between_changes, trim_at_all_nodes, trim_at_all_nodes_but_one)
