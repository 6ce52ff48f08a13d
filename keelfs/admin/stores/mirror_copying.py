"""Fills a mirror's own store: copies the objects that its metadata refer to and the store lacks from the source's store.

First a full scan compares the objects in use with the store's listing. After that, the mirror's leader reports new slices
(metaserver/mirror/mirror_store.py). No progress is kept on disk: the store itself shows what is there, so a new process
continues where the last one was killed.

Rules
 - Oldest slices first. Each block is verified before it is stored, and skipped when it is there.
 - When everything that was in use at some index of the source is there, the mirror is told that index.
 - Objects that the source's store lacks or has damaged cannot be copied. They delay nothing else, but their volumes are
   reported as incomplete. If the metadata no longer refer to the slice a moment later, it was removed, and is forgotten. A
   store that has nothing of the volume, such as an empty mountpoint, is not the source's, and counts as failed.
 - Archived objects are never restored. Their volumes are incomplete too, until a full scan after their recall copies them.
 - Each full scan checks the bucket's policies. While one of them would destroy objects, all volumes count as incomplete.
 - While it follows, it reads one object of each own store regularly, so that an idle mirror notices a fault too. It also
   looks for a *sample* of each volume, its oldest slice. If that is gone although it is in use, a full scan begins at once.
 - Garbage is removed as in `keelfs gc` (keelfs/objects/garbage.py), and only if it was garbage DELAY_S ago: readers may
   have seen it until then. After an error, it stays.
 - When the store is full, its garbage goes sooner, and so does what the source has queued for deletion: the source keeps that
   until this mirror has caught up. Then a new scan begins, because the slices that did not fit may have been removed too.
 - A former owner keeps the stores that its volumes had, and may share them with other clusters. Nothing is removed below a
   prefix that has an ownership record, here or in another cluster's store from which it is copied.
 - Each Raft group copies the data of its own volumes, to the same store. Only the first removes garbage, and asks all groups
   what they need: volumes move, and a later volume in another group may use the same prefix.

On a promoted mirror whose store was incomplete, the same code copies the rest from the source's former store.
"""

from __future__ import annotations

import heapq
import math
import operator
import os
import tempfile
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager
from functools import cache, partial
from itertools import groupby, islice
from typing import Final, NamedTuple, TypeVar

from keelfs.admin.stores import census, mirror_store
from keelfs.admin.stores.garbage import LeakedFile, needed
from keelfs.admin_client import AdminClient
from keelfs.base.errors import ClientError
from keelfs.base.log import get_logger
from keelfs.base.rate import Pace
from keelfs.base.retry import Backoff, RetryPolicy
from keelfs.core.cluster import chosen, mirror, positions
from keelfs.core.cluster.catalog import FIRST
from keelfs.core.cluster.chosen import Coverage
from keelfs.objects import garbage, ownership, policies, sharing
from keelfs.objects.block import BlockId
from keelfs.objects.copying import CopyOutcome, copy_block
from keelfs.objects.garbage import SliceSet
from keelfs.objects.inventory import Inventory
from keelfs.objects.layout import ObjectNames, block_size
from keelfs.objects.object_store import ObjectMissing, ObjectStore, ObjectStoreError, ObjectStoreFull, StoreUrlError
from keelfs.objects.stores import open_volume
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos import admin_pb2, changelog_pb2

#: Slices per pass; the next scan finds the rest.
SLICES_MAX: Final = 500_000
#: The time between two full scans, and the minimum age of garbage.
LOOK_S: Final = 3600.0
DELAY_S: Final = 600.0
YOUNG_S: Final = 3600.0
#: The same two while the store is full.
FULL_DELAY_S: Final = 30.0
PROBE_S: Final = 15.0
#: Samples per probe; the volumes take turns.
SAMPLES_MAX: Final = 16
_POLL_S: Final = 1.0
_REPORT_S: Final = 1.0
_RETRY: Final = RetryPolicy(0.5, 30.0)
_REFILLING: Final = "objects have disappeared from the mirror's store, and are being copied again"

T = TypeVar("T")

_log = get_logger(__name__)


class Slice(NamedTuple):
    """A slice to copy. Slices are copied in the order of their numbers, which grow with time."""

    number: int
    size: int
    volume: int


class StorePair(NamedTuple):
    """The store that has the blocks of a volume's slices, and the store to copy them to."""

    source: str
    target: str
    objects: ObjectNames
    block_bytes: int
    previous: str  # has the blocks that `source` lacks, while the volume moves its data


class Look(NamedTuple):
    """The result of a full scan of the slices in use at `index` of the source. New slices are reported from `position` on."""

    position: int
    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    now_ns: int
    rest: int  # more slices have to be copied, after this number; 0 = none


class BlockOutcome(NamedTuple):
    """What happened to one block."""

    slice: Slice
    key: str
    size: int
    outcome: CopyOutcome


class Copied(NamedTuple):
    """What was copied. `lost`: keys of blocks that are missing or damaged in the source's store."""

    blocks: int = 0
    bytes: int = 0
    there: int = 0
    lost: tuple[str, ...] = ()
    archived: int = 0  # blocks that were skipped

    @staticmethod
    def joined(parts: Iterable[Copied]) -> Copied:
        total = Copied()
        for one in parts:
            total = Copied._make(map(operator.add, total, one))
        return total


class _Check(NamedTuple):
    """The result of a full scan in the background. `lost_before`: the blocks that counted as lost when it began."""

    lost_before: frozenset[str]
    lost: dict[str, BlockOutcome]
    hazard: str
    archived_before: Counter[int]
    archived: Counter[int]


class _Use(NamedTuple):
    """The slices that all Raft groups needed at one time."""

    needed: garbage.Needed
    at_s: float


class Replacement(ClientError):
    """The mirror now has another store, or is no longer a mirror."""


class _OwnStoreProbe:
    """Reads from the mirror's own stores in a thread, because they may hang."""

    def __init__(self, open_store: Callable[[str], ObjectStore]) -> None:
        self._open = open_store
        self._thread = threading.Thread()
        self.trouble = ""
        self.missing: dict[Slice, StorePair] = {}  # samples

    def start(self, stores: Mapping[str, Mapping[str, str]], group: int, samples: Mapping[Slice, StorePair]) -> None:
        """Start a probe, unless the last one still waits. `stores`: the prefixes that the group has noted in each."""
        if self._thread.is_alive():
            self.trouble = "the mirror's store does not answer"
        else:
            self._thread = threading.Thread(target=self._read, args=(stores, group, samples), name="probe", daemon=True)
            self._thread.start()

    def lacks(self, sample: Slice, place: StorePair) -> bool:
        """Whether the mirror's store lacks the first block of a slice. Raises ObjectStoreError."""
        try:
            self._open(place.target).size(place.objects.key(sample.number, 0, block_size(sample.size, 0, place.block_bytes)))
        except ObjectMissing:
            return True
        return False

    def _read(self, stores: Mapping[str, Mapping[str, str]], group: int, samples: Mapping[Slice, StorePair]) -> None:
        try:
            emptied = [url for url, noted in stores.items() if not mirror_store.has_list(self._open(url), group) and noted]
            if not emptied and not self.missing:  # an empty mountpoint must not be filled
                self.missing = {sample: place for sample, place in samples.items() if self.lacks(sample, place)}
        except ObjectStoreError as error:
            self.trouble = str(error)
        else:
            advice = "mount its disk again, or refill it with `keelfs mirror copy`"
            self.trouble = f"the mirror's objects have disappeared from {emptied[0]}; {advice}" if emptied else ""


class MirrorCopier:
    """Fills a mirror's store: `once` with what there is, `follow` forever. `patient`: wait when a store fails, and report it.
    `deep`: also read existing objects, and replace damaged ones. `before`: only these volumes, from their earlier stores."""

    def __init__(
        self,
        client: AdminClient,
        *,
        pace: Pace,
        threads: int = 8,
        patient: bool = False,
        deep: bool = False,
        before: Mapping[str, str] | None = None,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._client = client
        self._pace = pace
        self._threads = threads
        self._patient = patient
        self._deep = deep
        self._before = before
        self._clock = clock
        self._sleep = sleep
        self._stores: dict[tuple[str, str], ObjectStore] = {}
        self._places: dict[int, StorePair | None] = {}  # None: the volume's data is not copied
        self._store = ""  # the mirror's own
        self._only: tuple[str, ...] = ()  # whose data is copied, in the form of keelfs/core/cluster/chosen.py
        self._group = FIRST
        self._position = 0
        self._trouble = ""
        self._is_quiet = False
        self._pending_bytes = 0
        self._told = changelog_pb2.CopyReport()
        self._told_s = 0.0
        self._earlier: _Use | None = None  # at the last collection of garbage
        self.blocks = self.bytes = self.there = 0
        self._lost: dict[str, BlockOutcome] = {}
        self._archived: Counter[int] = Counter()  # blocks, by volume. They may be far too many to keep
        self._hazard = ""  # a policy of the mirror's bucket that destroys objects
        self._checks: deque[_Check] = deque()  # from the thread of `look_again`
        self._opening = threading.Lock()
        self._probe = _OwnStoreProbe(self._open)
        self._probed_s = math.inf  # until it follows
        self._samples: dict[int, Slice] = {}  # by volume, in the order of their turns
        self._is_refilling = False

    @property
    def done(self) -> Copied:
        return Copied(self.blocks, self.bytes, self.there, tuple(sorted(self._lost)), self._archived.total())

    def close(self) -> None:
        for store in self._stores.values():
            store.close()

    # --- full scan ---

    def once(self) -> Copied:
        """Copy until the store has everything that was in use at some moment after the call. Raises ClientError,
        ObjectStoreError."""
        self._lost.clear()
        self._archived.clear()
        self._samples.clear()
        first = look = self._look(0)
        while look.rest:
            look = self._look(look.rest)
        self._forget_removed()
        for place in self._copied():  # after a promotion, volumes check these notes before they delete in this store
            for _, prefix in place.objects.prefixes():
                self._insist(partial(self._share, place, prefix))
        self._hazard = self._check_policies()
        self._position = first.position
        self._pending_bytes, self._is_refilling = 0, False
        self._report(first.index, first.now_ns)
        return self.done

    def _look(self, after: int) -> Look:
        """Copy missing slices with higher numbers, the oldest first if there are many."""
        begin = self._client.mirror_arrived(0)
        self._store, self._only, self._group = begin.store, tuple(begin.only), begin.group
        self._learn_places()
        inventories = {
            (place.target, prefix): self._inventory(place, prefix)
            for place in ([] if self._deep else self._copied())
            for _, prefix in place.objects.prefixes()
        }
        pending_bytes = pending = 0
        index = now_ns = 0

        def missing() -> Iterator[Slice]:
            nonlocal pending_bytes, pending, index, now_ns
            seen = SliceSet()
            for piece in self._client.slices_in_use(copies=True):
                index, now_ns = max(index, piece.source_index), max(now_ns, piece.source_ns)
                for one in map(Slice, piece.used, piece.sizes, piece.volumes):
                    _keep_oldest(self._samples, one)
                    if one.number in seen or one.number <= after or (place := self._place(one.volume)) is None:
                        continue
                    seen.update((one.number,))
                    origin, number = place.objects.place(one.number)
                    found = inventories.get((place.target, origin.prefix))
                    if found is None or not found.has(number, one.size):
                        pending_bytes += one.size
                        pending += 1
                        yield one

        chosen = heapq.nsmallest(SLICES_MAX, missing())
        inventories.clear()
        if pending:
            _log.info("copying missing data", slices=pending, bytes=pending_bytes)
        self._pending_bytes = pending_bytes
        self._copy(chosen)
        return Look(begin.position, index, now_ns, chosen[-1].number if len(chosen) < pending else 0)

    def _check_policies(self) -> str:
        """The first policy of the mirror's bucket that would destroy objects; empty if none is known."""
        found = (
            one for url, sources in self._own_stores(self._copied()).items() for one in policies.check(url, prefixes=sources)
        )
        return next((one.text for one in found if one.is_fatal), "")

    def _share(self, place: StorePair, prefix: str) -> None:
        _copy_notes(self._open(place.source), self._open(place.target), prefix)

    def _inventory(self, place: StorePair, prefix: str) -> Inventory:
        take = partial(Inventory, prefix, place.block_bytes, compressed=place.objects.compressed)
        return self._insist(lambda: take(self._open(place.target).list(f"{prefix}/chunks/")))

    def _forget_removed(self) -> None:
        """Forget lost blocks that no file uses any longer, because they were removed at the source."""
        if self._lost:
            used = needed(self._client.slices_in_use(copies=True)).used
            # A destroyed volume loses its objects before its files.
            live = {volume.id for volume in self._client.own_volumes() if not volume.destroyed}
            self._lost = {
                key: fate for key, fate in self._lost.items() if fate.slice.number in used and fate.slice.volume in live
            }
            for key in sorted(self._lost)[:100]:
                _log.error("a block is missing or damaged in the source's store, and cannot be copied", key=key)

    # --- stores ---

    def _learn_places(self) -> None:
        places: dict[int, StorePair | None] = {0: None}  # files that were not chosen
        self._places = places | {volume.id: self._place_of(volume) for volume in self._client.own_volumes()}
        self._insist(self._note_prefixes)

    def _note_prefixes(self) -> None:
        for url, sources in self._own_stores(self._copied()).items():
            mirror_store.note_prefixes(self._open(url), self._group, sources)

    def _own_stores(self, places: list[StorePair]) -> dict[str, dict[str, str]]:
        """The mirror's own stores, each with the `_sources` of its volumes. Empty if this is not a mirror."""
        urls = {self._store, *(place.target for place in places)} if self._store else ()
        return {url: _sources(place for place in places if place.target == url) for url in urls}

    def _place_of(self, volume: admin_pb2.Volume) -> StorePair | None:
        settings = VolumeSettings.parse(volume.settings_json)
        if self._store:
            source, target = settings.store_url, mirror.store_at(self._store, volume.settings_json)
        else:
            source = settings.previous_store if self._before is None else self._before.get(volume.name, "")
            target = settings.store_url
        is_copied = source and not volume.destroyed and chosen.of_volume(self._only, volume.name) is not Coverage.NONE
        previous = settings.previous_store if self._store else ""
        return StorePair(source, target, settings.objects(volume.name), settings.block_bytes, previous) if is_copied else None

    def _copied(self) -> list[StorePair]:
        """The places of the volumes whose data is copied."""
        return [place for place in self._places.values() if place is not None]

    def _place(self, volume: int) -> StorePair | None:
        """Where to copy a volume's data. None: its data is not copied, or the volume no longer exists."""
        if volume not in self._places:
            self._learn_places()  # a new one
        return self._places.setdefault(volume, None)

    def _block(self, key: str) -> BlockId:
        """The block in the object of this name. Raises ValueError if the object belongs to no volume that is copied."""
        prefix = key.partition("/")[0]
        for place in self._copied():
            if any(prefix == one for _, one in place.objects.prefixes()):
                return place.objects.block(key)
        raise ValueError(f"{key} belongs to no volume that is copied")

    def _open(self, url: str, previous: str = "") -> ObjectStore:
        """The store at a URL, opened at its first use. Raises ObjectStoreError."""
        with self._opening:
            if (url, previous) not in self._stores:
                self._stores[url, previous] = open_volume(url, self._block, previous=previous)
            return self._stores[url, previous]

    # --- copying ---

    def _copy(self, slices: Iterable[Slice]) -> None:
        """Copy slices in order. Raises the same errors as `once`."""
        running: set[Future[BlockOutcome]] = set()
        with ThreadPoolExecutor(self._threads, thread_name_prefix="copy") as threads:
            try:
                for one in slices:
                    place = self._place(one.volume)
                    if place is None:
                        continue
                    for index in range(-(-one.size // place.block_bytes)):
                        if len(running) >= 2 * self._threads:
                            self._settle(running)
                        running.add(threads.submit(self._copy_block, one, index, place))
                while running:
                    self._settle(running)
            except BaseException:
                self._patient = False  # otherwise running copies could wait for their store forever, and this loop for them
                threads.shutdown(wait=False, cancel_futures=True)
                raise

    def _settle(self, running: set[Future[BlockOutcome]]) -> None:
        done, _ = wait(running, _REPORT_S, FIRST_COMPLETED)
        if self._clock() - self._told_s >= _REPORT_S:  # even without progress, because the status shows the reason
            self._report()
        for future in done:
            running.discard(future)
            fate = future.result()
            self._pending_bytes -= fate.size
            if fate.outcome is CopyOutcome.COPIED:
                self.blocks += 1
                self.bytes += fate.size
            elif fate.outcome is CopyOutcome.THERE:
                self.there += 1
            elif fate.outcome is CopyOutcome.ARCHIVED:
                self._archived[fate.slice.volume] += 1
            else:
                self._lost[fate.key] = fate

    def _copy_block(self, one: Slice, index: int, place: StorePair) -> BlockOutcome:
        """Copy one block. Runs in a thread."""
        size = block_size(one.size, index, place.block_bytes)
        key = place.objects.key(one.number, index, size)
        wanted = place.objects.block(key)

        def copy() -> CopyOutcome:
            source, prefix = self._open(place.source, place.previous), place.objects.prefix
            outcome = copy_block(source, self._open(place.target), key, wanted, self._pace, deep=self._deep)
            if outcome is CopyOutcome.MISSING and self._store and not _has_volume(source, prefix):
                why = f"{place.source} has nothing below {prefix}/, so on this machine it is not the source's store"
                raise ObjectStoreError(why, transient=False)
            return outcome

        return BlockOutcome(one, key, size, self._insist(copy))

    def _insist(self, step: Callable[[], T]) -> T:
        """Run a step; if the worker is patient, repeat it until it succeeds."""
        backoff = Backoff(_RETRY)
        while True:
            try:
                done = step()
                self._trouble = ""
                return done
            except ObjectStoreError as error:
                if not self._patient or isinstance(error, StoreUrlError | ObjectStoreFull):
                    raise
                self._require_same_stores()
                if not self._trouble:
                    _log.warning("a store does not work; trying again", why=str(error))
                self._trouble = str(error)
            self._sleep(backoff.next())

    def _require_same_stores(self) -> None:
        """Raise Replacement if a volume is gone or has another store, so that nobody waits for ever for the former one."""
        volumes = self._client.own_volumes()
        if any(map(self._places.get, self._places.keys() - {one.id for one in volumes if not one.destroyed})):
            raise Replacement("a volume was destroyed or moved")
        for volume in volumes:
            place, url = self._places.get(volume.id), VolumeSettings.parse(volume.settings_json).store_url
            if place is not None and url != (place.source if self._store else place.target):
                raise Replacement(f"the store of volume {volume.name} was changed")

    def _report(self, index: int = 0, now_ns: int = 0) -> None:
        """Report the progress to the mirror, if it has changed. Start a probe if one is due."""
        if not self._store or self._is_quiet:
            return
        if self._clock() - self._probed_s >= PROBE_S:
            self._probed_s = self._clock()
            self._probe.start(self._own_stores(self._copied()), self._group, self._due_samples())
        hazard = _REFILLING if self._is_refilling else self._hazard
        trouble = self._trouble or self._probe.trouble or hazard
        told = changelog_pb2.CopyReport(
            store=self._store,
            data_index=index,
            data_ns=now_ns,
            pending_bytes=self._pending_bytes,
            lost_blocks=len(self._lost),
            trouble=trouble or why_skipped(self._archived.total()) or _why_single(self._only_here().values()),
            incomplete=[positions.EVERY_VOLUME] if hazard else sorted(self._incomplete()),
        )
        self._told_s = self._clock()
        if told != self._told:
            self._client.mirror_copied(told)
            self._told = told

    def _only_here(self) -> dict[int, StorePair]:
        return {volume: place for volume, place in self._places.items() if place and place.source == place.target}

    def _incomplete(self) -> set[int]:
        """The volumes that are known to have no complete copy."""
        return {fate.slice.volume for fate in self._lost.values()} | self._archived.keys() | self._only_here().keys()

    # --- samples ---

    def _due_samples(self) -> dict[Slice, StorePair]:
        """Take the samples whose turn it is. Those of incomplete volumes may never have been copied."""
        due, incomplete = {}, self._incomplete()
        for volume in list(islice(self._samples, SAMPLES_MAX)):
            sample = self._samples[volume] = self._samples.pop(volume)
            if volume not in incomplete and (place := self._places.get(volume)):
                due[sample] = place
        return due

    def _confirm_loss(self) -> bool:
        """Report a loss if a sample that the probe has missed is still missing and in use. Returns whether one is."""
        if not (suspects := self._probe.missing):
            return False
        # A probe that overlapped the last scan may report a sample that this scan has replaced.
        suspects = {sample: place for sample, place in suspects.items() if self._samples.get(sample.volume) == sample}
        missing = [sample for sample, place in suspects.items() if self._insist(partial(self._probe.lacks, sample, place))]
        self._probe.missing = {}
        if not missing:
            return False
        began_s, oldest = self._clock(), dict[int, Slice]()
        for piece in self._client.slices_in_use(copies=True):
            for used in map(Slice, piece.used, piece.sizes, piece.volumes):
                _keep_oldest(oldest, used)
        self._samples = {volume: oldest[volume] for volume in (*self._samples, *oldest) if volume in oldest}
        # Samples may be deleted all the time. Replacing them gets a tenth of the time at most.
        self._probed_s = began_s + 10 * (self._clock() - began_s)
        if volumes := {sample.volume for sample in missing if oldest.get(sample.volume) == sample} - self._incomplete():
            _log.error(_REFILLING, volumes=sorted(volumes))
            self._is_refilling = True
            self._report(self._told.data_index, self._told.data_ns)
        return bool(volumes)

    # --- new data ---

    def follow(self, connect: Callable[[], AbstractContextManager[AdminClient]]) -> None:
        """Copy new data until the mirror has another store, or the server that started this process has ended. `connect` opens
        further clients of the same mirror. Raises the same errors as `once`."""
        parent, is_patient = os.getppid(), self._patient
        while os.getppid() == parent:
            try:
                self._follow(connect, parent)
            except ObjectStoreFull as error:
                _log.warning("the mirror's store is full; removing its garbage", why=str(error))
                self._patient, self._trouble = is_patient, f"{error}; enlarge the store, or remove files at the source"
                self._report()
                self._make_room()

    def _make_room(self) -> None:
        """Remove from a full store all that no file uses, now and after a pause for its readers."""
        self._earlier = _Use(_needed_by_all(self._client, full_at=self._group)[0], self._clock())
        self._sleep(FULL_DELAY_S)
        self.remove_garbage(is_full=True)

    def _follow(self, connect: Callable[[], AbstractContextManager[AdminClient]], parent: int) -> None:
        self.once()
        self._probed_s = self._clock()
        looked_s, again = self._clock(), threading.Thread()
        while os.getppid() == parent:
            if self._clock() - looked_s >= LOOK_S and not again.is_alive():
                looked_s = self._clock()
                again = threading.Thread(target=self.look_again, args=(connect,), name="look", daemon=True)
                again.start()
            self._sleep(_POLL_S)
            if not self.catch_up() or self._confirm_loss():
                self.once()

    def look_again(self, connect: Callable[[], AbstractContextManager[AdminClient]]) -> None:
        """Run a full scan and remove garbage. With large stores that takes long, so new slices are copied meanwhile."""
        with connect() as client:
            other = MirrorCopier(client, pace=self._pace, threads=1, clock=self._clock, sleep=self._sleep)
            other._is_quiet, other._earlier = True, self._earlier
            try:
                lost_before, archived_before = frozenset(self._lost), self._archived.copy()
                other.once()
                self._checks.append(_Check(lost_before, other._lost, other._hazard, archived_before, other._archived))
                if other._group == FIRST:
                    other.remove_garbage()
            except (ClientError, ObjectStoreError, OSError) as error:
                _log.warning("the check of the mirror's store failed; its garbage stays for now", why=str(error))
            finally:
                self._earlier = other._earlier
                other.close()

    def catch_up(self) -> bool:
        """Copy new slices. Returns False if a full scan is needed."""
        reply = self._client.mirror_arrived(self._position)
        if (reply.store, tuple(reply.only)) != (self._store, self._only):
            raise Replacement("the mirror's store was changed")
        if reply.missed:
            return False
        came = {one for one in map(Slice, reply.slices, reply.sizes, reply.volumes) if self._place(one.volume) is not None}
        while self._checks:  # a scan does not know the blocks that were lost after it began
            check = self._checks.popleft()
            self._lost = {key: fate for key, fate in self._lost.items() if key not in check.lost_before} | check.lost
            self._hazard = check.hazard
            self._archived = self._archived - check.archived_before + check.archived
        before = len(self._lost)
        self._pending_bytes = sum([one.size for one in came])
        self._copy(sorted(came))
        for copied in came:
            _keep_oldest(self._samples, copied)
        if len(self._lost) > before:
            self._forget_removed()
        self._position = reply.position
        if reply.source_index:
            self._report(reply.source_index, reply.source_ns)
        return True

    # --- garbage ---

    def remove_garbage(self, *, is_full: bool = False) -> int:
        """Remove the objects that no Raft group needs, now or at an earlier call, and return their number. Their names are kept
        in a temporary file meanwhile. Raises ClientError, ObjectStoreError, OSError."""
        known = filter(None, map(self._place_of, census.take(self._client.each_group()).volumes))
        # First, so that the volumes below include all that have these prefixes.
        noted = {url: mirror_store.prefixes(self._open(url)) for url in self._own_stores(list(known))}
        first, volumes = _needed_by_all(self._client)
        latest = _Use(first, self._clock())
        earlier = self._earlier = self._earlier or latest
        if (age_s := latest.at_s - earlier.at_s) < (FULL_DELAY_S if is_full else DELAY_S):
            return 0
        before_s = time.time() - (0 if is_full else age_s + YOUNG_S)
        places = list(filter(None, map(self._place_of, volumes)))
        in_use, removed = _sources(places), 0
        of_source = {VolumeSettings.parse(volume.settings_json).store_url for volume in volumes}
        for url, prefixes in noted.items():
            destroyed = {
                prefix: source
                for prefix, source in prefixes.items()
                if prefix not in in_use and (source in of_source or not self._may_be_owned(source, prefix))
            }
            sources = {place.objects.prefix: place.source for place in places if place.target == url} | destroyed
            removed += self._clean(self._open(url), sources, earlier.needed, before_s, self._group if is_full else None)
        self._earlier = latest
        if removed:
            _log.info("garbage was removed from the mirror's store", objects=removed)
        return removed

    def _may_be_owned(self, url: str, prefix: str) -> bool:
        """Whether a volume may still use this prefix in a store. Its mirror may have noted the prefix here."""
        try:
            return ownership.read(self._open(url), prefix) is not None
        except ObjectStoreError:
            return True

    def _clean(
        self, own: ObjectStore, sources: Mapping[str, str], earlier: garbage.Needed, before_s: float, full_at: int | None
    ) -> int:
        """Remove the garbage below the prefixes of `sources` from one store, and return the number of objects."""
        removed = 0
        with tempfile.TemporaryFile("w+") as file:
            leaked = LeakedFile(file)
            for prefix, source in sources.items():
                if ownership.read(own, prefix) is not None:
                    continue
                try:
                    _copy_notes(self._open(source), own, prefix)  # they may say that another volume needs the objects
                except ObjectStoreError as error:  # the store of a destroyed volume may be gone for good
                    _log.warning("garbage stays in the mirror's store: the source's fails", prefix=prefix, why=str(error))
                else:
                    garbage.added_up(garbage.survey(own, prefix, earlier, before_s, garbage.Keys()), leaked)
            again = cache(lambda: _needed_by_all(self._client, full_at=full_at)[0])  # after all listings
            for prefix, due in groupby(leaked, lambda info: info.key.partition("/")[0]):
                removed += max((gone.objects for gone in garbage.remove(own, prefix, due, again)), default=0)
        return removed


def _keep_oldest(by_volume: dict[int, Slice], candidate: Slice) -> None:
    if candidate < by_volume.setdefault(candidate.volume, candidate):
        by_volume[candidate.volume] = candidate


def why_skipped(archived: int) -> str:
    """Tell a user that this many archived blocks were not copied; empty for 0."""
    return f"{archived} archived blocks were skipped; `keelfs file recall` at the source brings them back" if archived else ""


def _why_single(places: Iterable[StorePair]) -> str:
    """Tell a user about the first of these volumes, which use the mirror's store as their own; empty if there is none."""
    advice = "move that volume to the source's site with `keelfs volume set --store`"
    return next((f"{place.target} has the only copy of {place.objects.prefix}/; {advice}" for place in places), "")


def _has_volume(store: ObjectStore, prefix: str) -> bool:
    """Whether a store has any object of a volume. Its ownership record is the quickest to find."""
    return any(store.list(f"{prefix}/{sharing.FOLDER}/")) or any(store.list(f"{prefix}/"))


def _sources(places: Iterable[StorePair]) -> dict[str, str]:
    """The source's store that has the objects, by prefix."""
    return {prefix: place.source for place in places for _, prefix in place.objects.prefixes()}


def _needed_by_all(client: AdminClient, *, full_at: int | None = None) -> tuple[garbage.Needed, list[admin_pb2.Volume]]:
    """The slices and the volumes of all Raft groups. Raises ClientError if a group or a volume may be missing.

    An object comes into the store only after some group has applied the allocation of its number. So the highest counter is
    safe, also for the numbers of a group that is behind.

    `full_at`: the group that has found the store full. Queued slices do not count then. Neither do its allocations, which
    include deleted slices: its next scan copies whatever is committed meanwhile."""
    clients = client.each_group()
    before = census.take(clients)
    found = garbage.Needed(SliceSet(), SliceSet(), [], 0)
    for group, one in clients.items():
        slices = needed(one.slices_in_use(copies=True))
        if full_at is not None:
            slices = slices._replace(pending_deletions=SliceSet(), allocated=[] if group == full_at else slices.allocated)
        found = found.joined(slices)
    if why := census.unrest(before, after := census.take(clients)):
        raise ClientError(why)
    return found, after.volumes


def _copy_notes(source: ObjectStore, target: ObjectStore, prefix: str) -> None:
    """Copy the notes that say which slices below a prefix other volumes need. A note that was withdrawn since stays: it keeps
    too much, not too little. Raises ObjectStoreError."""
    there = {info.key for info in target.list(f"{prefix}/{sharing.FOLDER}/")}
    there.add(ownership.record_key(prefix))  # the owner of the originals does not own the copies
    for note in list(source.list(f"{prefix}/{sharing.FOLDER}/")):
        if note.key not in there and not sharing.is_of_backups(note.key):  # those read only the store that has their note
            target.put(note.key, (source.get(note.key),))
