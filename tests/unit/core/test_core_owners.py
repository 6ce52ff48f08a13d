"""Three clusters of which one owns the data, whatever is written, copied, promoted and heard of in whatever order: mirrors are
what their source was, in the end one cluster takes writes, and what was acknowledged is there or in a list of what was lost."""

from __future__ import annotations

import errno
from typing import Any

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from keelfs.core import entry as e
from keelfs.core import invariants, keys, machine, reads
from keelfs.core.cluster import mirror, succession
from keelfs.core.entry import Entry, Item, MirrorRecord
from tests.kit.budget import Budget
from tests.kit.state_in_memory import MemoryStore


class Site:
    """A cluster with its log; `records` are what others can follow."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.store = MemoryStore()
        self.records: list[MirrorRecord] = []
        self.states: dict[int, dict[bytes, bytes]] = {}

    def apply(self, *ops: Any) -> list[e.Result]:
        index = self.store.index_applied + 1
        copied = isinstance(ops[0], MirrorRecord | e.TurnMirror)  # then the source's time counts
        entry = Entry(index, 0 if copied else index * 1000, tuple(Item(0, 0, 0, op) for op in ops))
        results = machine.apply(self.store, entry)
        self.store.mark_applied(index)
        previous = self.records[-1].entry.index if self.records else 0
        self.records.append(MirrorRecord(previous, self.store.digest, b"", entry))
        self.states[index] = self.state()
        return results

    def copy(self, source: Site) -> None:
        for key, value in source.store.full_scan():
            self.store.put(key, value)
        last = source.records[-1]
        at = mirror.Mirror(last.entry.index, last.digest, last.entry.now_ns, source.name, f"{source.name}:1")
        self.store.put(keys.MIRROR, mirror.encode(at))
        self.store.mark_applied(500)

    def state(self) -> dict[bytes, bytes]:
        return {key: value for key, value in self.store.full_scan() if key != keys.MIRROR}

    @property
    def volumes(self) -> set[str]:
        return {volume.name for volume in reads.volumes(self.store)}

    @property
    def follows(self) -> mirror.Mirror | None:
        return mirror.find(self.store)


SITES = st.sampled_from("abc")


class Owners(RuleBasedStateMachine):
    @initialize()
    def start(self) -> None:
        self.sites = {name: Site(name) for name in "abc"}
        self.sites["a"].apply(e.CreateVolume("v0", "{}", 0, 0, 0o755))
        for name in "bc":
            self.sites[name].copy(self.sites["a"])
        self.acknowledged = {"v0"}
        self.count = 0
        self.replaced: set[str] = set()  # an operator promotes one mirror of a source

    def follow(self, site: Site, count: int) -> e.Fence | None:
        """Some of the source's next records; its fence, if that is what comes next."""
        at = site.follows
        assert at is not None
        coming = [record for record in self.sites[at.cluster].records if record.entry.index > at.index]
        for record in coming[:count]:
            op = record.entry.items[0].op
            if isinstance(op, e.Fence) and op.cluster:
                return op
            [result] = site.apply(record)
            assert (result.errno, result.count) == (0, 1), result
        return None

    @rule(name=SITES)
    def write(self, name: str) -> None:
        site, volume = self.sites[name], f"v{self.count + 1}"
        if site.follows is not None:
            return
        [result] = site.apply(e.CreateVolume(volume, "{}", 0, 0, 0o755))
        self.count += 1
        assert result.errno == (errno.EROFS if succession.fence(site.store) else 0)
        if not result.errno:
            self.acknowledged.add(volume)

    @rule(name=SITES, count=st.integers(1, 4))
    def copy_on(self, name: str, count: int) -> None:
        if self.sites[name].follows is not None:
            self.follow(self.sites[name], count)

    @rule(name=SITES, planned=st.booleans())
    def promote(self, name: str, planned: bool) -> None:
        site = self.sites[name]
        at = site.follows
        if at is None or at.cluster in self.replaced:
            return
        source = self.sites[at.cluster]
        if planned:
            [fenced] = source.apply(e.Fence(succession.epoch(site.store) + 1, name, f"{name}:1", 0, b""))
            assert not fenced.errno
            had = source.volumes
            last_word = self.follow(site, len(source.records))
            assert last_word is not None
            assert last_word.cluster == name
            assert site.volumes == had
            at = site.follows
            assert at is not None
        [result] = site.apply(e.EndMirror(name, at.source, at.index, at.digest))
        assert result.count == 1
        self.replaced.add(at.cluster)

    @precondition(lambda self: self.replaced)
    @rule(name=SITES)
    def tell_the_old_owner(self, name: str) -> None:
        site = self.sites[name]
        turn = succession.predecessor(site.store)
        if turn is None or site.follows is not None:
            return
        op = e.Fence(turn.epoch, name, f"{name}:1", turn.index, bytes.fromhex(turn.digest))
        [result] = self.sites[turn.cluster].apply(op)
        assert not result.errno, result

    @precondition(lambda self: self.replaced)
    @rule(name=SITES)
    def turn(self, name: str) -> None:
        """As new_source.py does it: take what is missing from the new owner's own records, then its promotion."""
        site = self.sites[name]
        at = site.follows
        owner = next((one for one in self.sites.values() if at and self.took_over(one, at.cluster)), None)
        if at is None or owner is None:
            return
        turn = succession.predecessor(owner.store)
        assert turn is not None
        for record in owner.records:
            for item in record.entry.items:
                here = site.follows
                if isinstance(item.op, MirrorRecord) and here and item.op.entry.index > here.index:
                    assert not site.apply(item.op)[0].errno
            if record.entry.index == turn.at:
                [result] = site.apply(e.TurnMirror(owner.name, f"{owner.name}:1", record.digest, b"", record.entry))
                assert result.errno == (errno.ESTALE if at.index > turn.index else 0)
                return

    def took_over(self, site: Site, cluster: str) -> bool:
        turn = succession.predecessor(site.store)
        return turn is not None and turn.cluster == cluster and site.follows is None

    @invariant()
    def a_mirror_is_what_its_source_was(self) -> None:
        for site in getattr(self, "sites", {}).values():
            at = site.follows
            if at is not None:
                assert not at.halted
                assert site.state() == self.sites[at.cluster].states[at.index]

    def teardown(self) -> None:
        if not hasattr(self, "sites"):
            return
        for name in self.sites:
            self.tell_the_old_owner(name)
        owners = [site for site in self.sites.values() if site.follows is None and succession.fence(site.store) is None]
        assert len(owners) == 1
        there = owners[0].volumes | {volume for site in self.sites.values() for volume in self.lost(site)}
        assert self.acknowledged <= there
        for site in self.sites.values():
            assert invariants.check(site.store) == []

    def lost(self, site: Site) -> set[str]:
        """What `keelfs mirror lost` lists of a cluster that was replaced."""
        fence = succession.fence(site.store)
        if fence is None:
            return set()
        after = fence.index or fence.at - 1
        late = [record.entry for record in site.records if after < record.entry.index < fence.at]
        return {item.op.name for entry in late for item in entry.items if isinstance(item.op, e.CreateVolume)}


@pytest.mark.budget(full_s=15)
def test_one_cluster_owns_the_data_after_random_promotions(budget: Budget) -> None:
    budget.run_machine(Owners, steps=25, examples=40)
