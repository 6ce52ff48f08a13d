"""Three clusters, one of which owns the data, under any order of writes, replication, promotions and fences.

Each mirror equals a past state of its source. In the end exactly one cluster accepts writes, and every acknowledged write is
either there or listed as lost.
"""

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
    """A cluster with its log. `records` is the changelog that its mirrors follow."""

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
        """Apply up to `count` of the source's next records. If a fence is reached, stop and return it."""
        at = site.follows
        assert at is not None
        pending = [record for record in self.sites[at.cluster].records if record.entry.index > at.index]
        for record in pending[:count]:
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
    def replicate(self, name: str, count: int) -> None:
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
            source_volumes = source.volumes
            fence = self.follow(site, len(source.records))
            assert fence is not None
            assert fence.cluster == name
            assert site.volumes == source_volumes
            at = site.follows
            assert at is not None
        [result] = site.apply(e.EndMirror(name, at.source, at.index, at.digest))
        assert result.count == 1
        self.replaced.add(at.cluster)

    @precondition(lambda self: self.replaced)
    @rule(name=SITES)
    def fence_the_old_owner(self, name: str) -> None:
        site = self.sites[name]
        handover = succession.predecessor(site.store)
        if handover is None or site.follows is not None:
            return
        op = e.Fence(handover.epoch, name, f"{name}:1", handover.index, bytes.fromhex(handover.digest))
        [result] = self.sites[handover.cluster].apply(op)
        assert not result.errno, result

    @precondition(lambda self: self.replaced)
    @rule(name=SITES)
    def follow_new_owner(self, name: str) -> None:
        """Switch a mirror to the new owner, as new_source.py does.

        The mirror applies the records that it lacks from the new owner's log, and then the promotion.
        """
        site = self.sites[name]
        at = site.follows
        owner = next((candidate for candidate in self.sites.values() if at and self.took_over(candidate, at.cluster)), None)
        if at is None or owner is None:
            return
        handover = succession.predecessor(owner.store)
        assert handover is not None
        for record in owner.records:
            for item in record.entry.items:
                position = site.follows
                if isinstance(item.op, MirrorRecord) and position and item.op.entry.index > position.index:
                    assert not site.apply(item.op)[0].errno
            if record.entry.index == handover.at:
                [result] = site.apply(e.TurnMirror(owner.name, f"{owner.name}:1", record.digest, b"", record.entry))
                assert result.errno == (errno.ESTALE if at.index > handover.index else 0)
                return

    def took_over(self, site: Site, cluster: str) -> bool:
        handover = succession.predecessor(site.store)
        return handover is not None and handover.cluster == cluster and site.follows is None

    @invariant()
    def each_mirror_equals_a_past_state_of_its_source(self) -> None:
        for site in getattr(self, "sites", {}).values():
            at = site.follows
            if at is not None:
                assert not at.halted
                assert site.state() == self.sites[at.cluster].states[at.index]

    def teardown(self) -> None:
        if not hasattr(self, "sites"):
            return
        for name in self.sites:
            self.fence_the_old_owner(name)
        owners = [site for site in self.sites.values() if site.follows is None and succession.fence(site.store) is None]
        assert len(owners) == 1
        accounted_for = owners[0].volumes | {volume for site in self.sites.values() for volume in self.lost(site)}
        assert self.acknowledged <= accounted_for
        for site in self.sites.values():
            assert invariants.check(site.store) == []

    def lost(self, site: Site) -> set[str]:
        """Return the volumes whose creation `keelfs mirror lost` would list for a replaced cluster."""
        fence = succession.fence(site.store)
        if fence is None:
            return set()
        after = fence.index or fence.at - 1
        late = [record.entry for record in site.records if after < record.entry.index < fence.at]
        return {item.op.name for entry in late for item in entry.items if isinstance(item.op, e.CreateVolume)}


@pytest.mark.budget(full_s=15)
def test_one_cluster_owns_the_data_after_random_promotions(budget: Budget) -> None:
    budget.run_machine(Owners, steps=25, examples=40)
