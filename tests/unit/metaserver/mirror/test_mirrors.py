"""known_mirrors.py: what the source keeps for whom, with clocks of the test's."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from keelfs.core import codec, keys, machine
from keelfs.core import entry as ops
from keelfs.core.cluster import positions
from keelfs.core.entry import Entry, Item
from keelfs.core.errors import FsError
from keelfs.metaserver.mirror import site_loss
from keelfs.metaserver.mirror.known_mirrors import GRACE_S, NOTE_S, Mirrors
from keelfs.metaserver.replica import log_format
from keelfs.protos.dump_pb2 import Batch, Node
from tests.kit.state_in_memory import MemoryStore

pytestmark = pytest.mark.asyncio(loop_scope="session")
HOUR = 3600


class Source:
    """A log in which each entry is applied at once, one a second of its own clock."""

    def __init__(self):
        self.store = MemoryStore()
        self.now_s = 100
        self.index = 0
        self.notes = 0
        self.begin()

    def begin(self):
        """Another node leads."""
        config = Mock(mirror_retention_s=HOUR)
        self.mirrors = Mirrors(
            Mock(config=config, store=self.store, clock=lambda: self.now_s, last_record=lambda: self.index), self
        )

    def apply(self, op):
        self.index += 1
        items = (Item(0, 0, 0, op),)
        [result] = machine.apply(self.store, Entry(self.index, int(self.now_s * 10**9), items))
        self.mirrors.observe(items, (result,))
        return result

    async def call(self, op, *, can_wait=False):
        self.notes += type(op) is ops.NoteMirror
        return self.apply(op)

    @property
    def now_ns(self):
        return int(self.now_s * 10**9)

    def create(self, name, settings="{}"):
        return self.apply(ops.CreateVolume(name, settings, 0, 0, 0o777)).first

    async def hear_all(self, index=0, at_s=0, **held):
        """A mirror whose own store gets all volumes, and has their data up to this entry, or else up to the last."""
        holdings = positions.Holdings(own_store=True, covers=(positions.ALL,))._replace(**held)
        await self.mirrors.report("m", "host:1", index or self.index, int((at_s or self.now_s) * 10**9), held=holdings)

    def loss_s(self, volume):
        return site_loss.best_cover(self.mirrors.described(), volume).lacks_s

    def write(self):
        self.apply(ops.AllocateIds(ops.INODE_IDS, 1))

    async def hear(self, name="m", behind=0):
        """A mirror that lacks the last `behind` entries, one a second."""
        return await self.mirrors.report(name, "host:1", max(self.index - behind, 1), int((self.now_s - behind) * 10**9))

    @property
    def needed_s(self):
        needed_ns = self.mirrors.needed_ns()
        return None if needed_ns is None else needed_ns / 10**9

    def pass_time(self, seconds):
        self.now_s += seconds
        self.mirrors.look()


async def test_the_slowest_mirror_says_what_is_kept():
    source = Source()
    source.write()
    assert source.needed_s is None
    await source.hear("fast")
    for _ in range(20):
        source.now_s += 1
        source.write()
    await source.hear("slow", behind=5)
    await source.hear("fast")
    assert source.now_s - 6 < source.needed_s < source.now_s - 5  # another entry may be of the same time
    await source.mirrors.forget("slow")
    assert source.needed_s == source.now_s
    await source.mirrors.forget("fast")
    assert source.needed_s is None


async def test_a_mirror_costs_the_log_an_entry_once_in_a_while_and_an_idle_one_none():
    source = Source()
    source.write()
    for _ in range(1000):
        source.write()
        await source.hear("one")
        await source.hear("two")
        source.now_s += 1
    assert source.notes <= 2 * (1000 / NOTE_S + 1)
    before = source.notes
    for _ in range(1000):
        await source.hear("one")
        await source.hear("two")
        source.now_s += 1
    assert source.notes <= before + 4


async def test_a_new_leader_keeps_what_the_one_before_did():
    source = Source()
    source.write()
    await source.hear()
    needed_s = source.needed_s
    source.now_s += 5
    source.write()
    source.begin()
    assert source.needed_s <= needed_s
    [known] = source.mirrors.progress()
    assert known.silent_s is None
    await source.hear()
    assert source.needed_s == source.now_s


async def test_a_mirror_that_stays_away_loses_its_retention_and_gets_it_back():
    source = Source()
    source.write()
    assert await source.hear()
    source.now_s += HOUR + 1
    source.write()
    source.pass_time(0)
    assert source.needed_s is not None  # it may only not have heard yet
    source.pass_time(GRACE_S + 1)
    assert source.mirrors.lapsed == ["m"]
    assert source.needed_s is None
    assert not await source.hear(behind=1 + HOUR)
    await source.hear()
    source.pass_time(1)
    assert await source.hear()
    assert source.needed_s > HOUR


async def test_a_mirror_of_an_idle_source_lacks_nothing():
    source = Source()
    source.write()
    await source.hear()
    for _ in range(50):
        source.pass_time(HOUR)
    assert source.mirrors.lapsed == []
    source.write()  # and what comes then is news to it
    source.pass_time(1)
    await source.hear()
    source.pass_time(GRACE_S + 1)
    assert source.mirrors.lapsed == []


async def test_the_idle_time_before_a_change_is_no_lag():
    source = Source()
    source.write()
    await source.hear()
    source.now_s += HOUR
    await source.hear()
    source.now_s += 2
    source.write()
    assert [one.lag_ms for one in source.mirrors.described()] == [2000]


async def test_a_new_leader_does_not_take_a_dead_mirror_for_a_current_one():
    source = Source()
    source.create("v")
    await source.hear_all()
    source.now_s += 168 * HOUR
    source.begin()
    source.now_s += 3
    assert source.loss_s("v") >= 168 * HOUR
    await source.hear_all()
    assert source.loss_s("v") == 0


async def test_the_changes_during_a_mirrors_first_copy_count_as_missing():
    source = Source()
    source.create("v")
    began = source.index, source.now_s
    source.now_s += HOUR
    source.write()
    await source.hear_all(covers=())  # it has all metadata
    source.now_s += 1
    await source.hear_all(*began)
    assert source.loss_s("v") >= HOUR


async def test_a_loaded_volume_is_covered_only_once_the_mirror_has_its_data():
    source = Source()
    source.create("v")
    volume = source.apply(ops.BeginLoad("loaded", "{}", "dump", 10, ())).first
    assert not source.apply(log_format.load_nodes(volume, 0, Batch(nodes=[Node(mode=0o40755)]).SerializeToString())).errno
    await source.hear_all()
    before = source.index, source.now_s
    source.now_s += 5
    assert not source.apply(ops.FinishLoad(volume, 1, 1)).errno
    await source.hear_all(*before)
    assert (source.loss_s("v"), source.loss_s("loaded")) == (pytest.approx(5, abs=0.01), None)
    await source.hear_all()
    assert source.loss_s("loaded") == 0
    while source.store.get(keys.volume(volume)) is not None:
        assert not source.apply(ops.DestroyVolume(volume, 10)).errno
    assert source.store.get(keys.move(volume)) is None


async def test_a_mirror_does_not_cover_lost_blocks_or_data_that_was_imported_in_place():
    source = Source()
    source.create("sound")
    source.create("imported", '{"store": "s3://b", "sources": ["s3://lake/p"]}')
    await source.hear_all(incomplete=(source.create("damaged"),))
    assert [source.loss_s(name) is None for name in ("sound", "imported", "damaged")] == [False, True, True]
    source.begin()
    assert source.loss_s("damaged") is None
    await source.hear_all(incomplete=(positions.EVERY_VOLUME,))
    assert source.loss_s("sound") is None


@pytest.mark.parametrize("covers", [("a",) * (positions.COVERS_MAX + 1), ("a" * 65,), ("\0",)])
async def test_the_list_of_a_mirrors_volumes_is_bounded(covers):
    with pytest.raises(FsError):
        await Source().mirrors.report("m", "h:1", 1, 1, held=positions.Holdings(covers=covers))


@pytest.mark.parametrize(
    ("cluster", "where"), [("", "h:1"), ("x" * 65, "h:1"), ("a\n", "h:1"), ("é", "h:1"), ("a", ""), ("a", "h" * 5000)]
)
async def test_what_names_no_cluster_is_refused(cluster, where):
    source = Source()
    with pytest.raises(FsError):
        await source.mirrors.report(cluster, where, 1, 1)
    assert not any(positions.all_positions(source.store))


async def test_the_number_of_mirrors_is_bounded():
    source = Source()
    for number in range(positions.MIRRORS_MAX):
        await source.hear(f"m{number}")
    with pytest.raises(FsError, match="forget"):
        await source.hear("one more")
    assert len(list(source.mirrors.progress())) == positions.MIRRORS_MAX


async def test_the_time_of_the_state_bounds_what_a_mirror_says():
    source = Source()
    source.write()
    await source.mirrors.report("m", "h:1", 10**9, 1 << 62)
    [position] = positions.all_positions(source.store)
    assert position.now_ns <= codec.decode_counter(source.store.get(keys.TIME))
    assert source.needed_s <= source.now_s
