"""Fills a mirror's own store: copies from the source's store every referenced object that is missing.

First a full scan compares the objects in use with the store's listing. After that, the mirror's leader reports new slices
(metaserver/mirror/mirror_store.py). No progress is kept on disk: the store itself shows what is there, so a new process
continues where the last one was killed.

Rules
 - Oldest slices first. Each block is verified before it is stored, and skipped if it already exists.
 - When everything that was in use at some index of the source has been copied, that index is reported to the mirror.
 - Objects that the source's store lacks or has damaged cannot be copied. They delay nothing else, but their volumes are
   reported as incomplete. If the metadata no longer refer to the slice a moment later, it was removed, and is forgotten. A
   store that has nothing of the volume, such as an empty mountpoint, is not the source's, and counts as failed.
 - Archived objects are never restored. Their volumes are incomplete too, until a full scan after their recall copies them.
 - Each full scan checks the bucket's policies. While one of them would destroy objects, all volumes count as incomplete.
 - While following, the copier regularly reads one object of each own store, so that an idle mirror also notices a fault. It
   also checks a *sample* of each volume, its oldest slice. If the sample is missing but in use, a full scan begins at once.
 - Garbage is removed as in `keelfs gc` (keelfs/objects/garbage.py), and only if it was garbage DELAY_S ago: readers may
   have been using it until then. After an error, garbage is kept.
 - When the store is full, garbage is removed sooner, and so are the slices that the source has queued for deletion (the source
   keeps them until this mirror has caught up). Then a new scan begins, because the slices that did not fit may be deleted too.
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
from keelfs.admin.stores.garbage import LeakedFile, collect_needed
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
from keelfs.rpc.admin_client import AdminClient

#: Slices per pass; the next scan finds the rest.
SLICES_MAX: Final = 500_000
#: The time between two full scans.
SCAN_INTERVAL_S: Final = 3600.0
# How long an object must have been garbage before it is removed.
DELAY_S: Final = 600.0
# How old an object must be before it can count as garbage.
YOUNG_S: Final = 3600.0
#: Replaces DELAY_S while the store is full. YOUNG_S does not apply then.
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


class ScanResult(NamedTuple):
    """The result of a full scan of the slices in use at `index` of the source. New slices are reported from `position` on."""

    position: int
    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    now_ns: int
    rest: int  # the slice number after which the next pass continues; 0 if none is needed


class BlockOutcome(NamedTuple):
    """What happened to one block."""

    slice: Slice
    key: str
    size: int
    outcome: CopyOutcome


class CopyCounts(NamedTuple):
    """The counts of a copy run.

    `there` counts the blocks that already existed. `lost` holds the keys of blocks that are missing or damaged in the source's
    store.
    """

    blocks: int = 0
    bytes: int = 0
    there: int = 0
    lost: tuple[str, ...] = ()
    archived: int = 0  # blocks that were skipped

    @staticmethod
    def joined(parts: Iterable[CopyCounts]) -> CopyCounts:
        total = CopyCounts()
        for part in parts:
            total = CopyCounts._make(map(operator.add, total, part))
        return total


class _BackgroundScan(NamedTuple):
    """The result of a full scan in the background. The `*_before` fields are the copier's values when the scan began."""

    lost_before: frozenset[str]
    lost: dict[str, BlockOutcome]
    hazard: str
    archived_before: Counter[int]
    archived: Counter[int]


class _NeededAt(NamedTuple):
    """The slices that all Raft groups needed at one time."""

    needed: garbage.NeededSlices
    at_s: float


class Replacement(ClientError):
    """The mirror now has another store, or is no longer a mirror."""


class _OwnStoreProbe:
    """Reads from the mirror's own stores in a thread, because they may hang."""

    def __init__(self, open_store: Callable[[str], ObjectStore]) -> None:
        self._open = open_store
        self._thread = threading.Thread()
        self.trouble = ""
        self.missing: dict[Slice, StorePair] = {}  # the samples that the last probe did not find

    def start(self, stores: Mapping[str, Mapping[str, str]], group: int, samples: Mapping[Slice, StorePair]) -> None:
        """Start a probe, or record an error if the previous probe is still hanging.

        `stores` maps each store's URL to the prefixes that the group has recorded in it.
        """
        if self._thread.is_alive():
            self.trouble = "the mirror's store does not answer"
        else:
            self._thread = threading.Thread(target=self._read, args=(stores, group, samples), name="probe", daemon=True)
            self._thread.start()

    def lacks(self, sample: Slice, pair: StorePair) -> bool:
        """Whether the mirror's store lacks the first block of a slice. Raises ObjectStoreError."""
        try:
            self._open(pair.target).size(pair.objects.key(sample.number, 0, block_size(sample.size, 0, pair.block_bytes)))
        except ObjectMissing:
            return True
        return False

    def _read(self, stores: Mapping[str, Mapping[str, str]], group: int, samples: Mapping[Slice, StorePair]) -> None:
        try:
            emptied = [
                url for url, prefixes in stores.items() if not mirror_store.has_list(self._open(url), group) and prefixes
            ]
            if not emptied and not self.missing:  # do not refill a store whose disk may just be unmounted
                self.missing = {sample: pair for sample, pair in samples.items() if self.lacks(sample, pair)}
        except ObjectStoreError as error:
            self.trouble = str(error)
        else:
            advice = "mount its disk again, or refill it with `keelfs mirror copy`"
            self.trouble = f"the mirror's objects have disappeared from {emptied[0]}; {advice}" if emptied else ""


class MirrorCopier:
    """Fills a mirror's store. `once` copies the current data, and `follow` keeps copying new data.

    With `patient`, store errors are reported and retried instead of raised. With `deep`, existing objects are also read, and
    replaced if damaged. `before` limits the copy to some volumes, and maps their names to the stores to copy from.
    """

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
        self._pairs: dict[int, StorePair | None] = {}  # None: the volume's data is not copied
        self._store = ""  # the URL of the mirror's own store
        self._only: tuple[str, ...] = ()  # the volumes and directories to copy, as in keelfs/core/cluster/chosen.py
        self._group = FIRST
        self._position = 0
        self._last_error = ""
        self._is_quiet = False
        self._pending_bytes = 0
        self._last_report = changelog_pb2.CopyReport()
        self._last_report_s = 0.0
        self._previously_needed: _NeededAt | None = None  # as of the last garbage collection
        self.blocks = self.bytes = self.there = 0
        self._lost: dict[str, BlockOutcome] = {}
        self._archived: Counter[int] = Counter()  # block counts by volume; there may be too many keys to keep
        self._hazard = ""  # a policy of the mirror's bucket that destroys objects
        self._checks: deque[_BackgroundScan] = deque()  # from the thread of `rescan`
        self._opening = threading.Lock()
        self._probe = _OwnStoreProbe(self._open)
        self._probed_s = math.inf  # no probes until `follow` starts
        self._samples: dict[int, Slice] = {}  # by volume, in round-robin order
        self._is_refilling = False

    @property
    def done(self) -> CopyCounts:
        return CopyCounts(self.blocks, self.bytes, self.there, tuple(sorted(self._lost)), self._archived.total())

    def close(self) -> None:
        for store in self._stores.values():
            store.close()

    # --- full scan ---

    def once(self) -> CopyCounts:
        """Copy until the store has everything that was in use at some moment after the call. Raises ClientError,
        ObjectStoreError."""
        self._lost.clear()
        self._archived.clear()
        self._samples.clear()
        first = scan = self._scan(0)
        while scan.rest:
            scan = self._scan(scan.rest)
        self._forget_removed()
        for pair in self._active_pairs():  # after a promotion, volumes check these notes before they delete in this store
            for _, prefix in pair.objects.prefixes():
                self._retry(partial(self._share, pair, prefix))
        self._hazard = self._check_policies()
        self._position = first.position
        self._pending_bytes, self._is_refilling = 0, False
        self._report(first.index, first.now_ns)
        return self.done

    def _scan(self, after: int) -> ScanResult:
        """Copy the missing slices with numbers above `after`: the oldest first, and at most SLICES_MAX."""
        begin = self._client.mirror_arrived(0)
        self._store, self._only, self._group = begin.store, tuple(begin.only), begin.group
        self._refresh_pairs()
        inventories = {
            (pair.target, prefix): self._inventory(pair, prefix)
            for pair in ([] if self._deep else self._active_pairs())
            for _, prefix in pair.objects.prefixes()
        }
        pending_bytes = pending = 0
        index = now_ns = 0

        def missing() -> Iterator[Slice]:
            nonlocal pending_bytes, pending, index, now_ns
            seen = SliceSet()
            for piece in self._client.slices_in_use(copies=True):
                index, now_ns = max(index, piece.source_index), max(now_ns, piece.source_ns)
                for candidate in map(Slice, piece.used, piece.sizes, piece.volumes):
                    _keep_oldest(self._samples, candidate)
                    if candidate.number in seen or candidate.number <= after or (pair := self._pair(candidate.volume)) is None:
                        continue
                    seen.update((candidate.number,))
                    origin, number = pair.objects.place(candidate.number)
                    inventory = inventories.get((pair.target, origin.prefix))
                    if inventory is None or not inventory.has(number, candidate.size):
                        pending_bytes += candidate.size
                        pending += 1
                        yield candidate

        chosen = heapq.nsmallest(SLICES_MAX, missing())
        inventories.clear()
        if pending:
            _log.info("copying missing data", slices=pending, bytes=pending_bytes)
        self._pending_bytes = pending_bytes
        self._copy(chosen)
        return ScanResult(begin.position, index, now_ns, chosen[-1].number if len(chosen) < pending else 0)

    def _check_policies(self) -> str:
        """The first policy of the mirror's bucket that would destroy objects; empty if none is known."""
        for url, sources in self._own_stores(self._active_pairs()).items():
            for finding in policies.check(url, prefixes=sources):
                if finding.is_fatal:
                    return finding.text
        return ""

    def _share(self, pair: StorePair, prefix: str) -> None:
        _copy_notes(self._open(pair.source), self._open(pair.target), prefix)

    def _inventory(self, pair: StorePair, prefix: str) -> Inventory:
        take = partial(Inventory, prefix, pair.block_bytes, compressed=pair.objects.compressed)
        return self._retry(lambda: take(self._open(pair.target).list(f"{prefix}/chunks/")))

    def _forget_removed(self) -> None:
        """Forget lost blocks that no file uses any longer, because they were removed at the source."""
        if self._lost:
            used = collect_needed(self._client.slices_in_use(copies=True)).used
            # A destroyed volume loses its objects before its files.
            live = {volume.id for volume in self._client.own_volumes() if not volume.destroyed}
            self._lost = {
                key: block for key, block in self._lost.items() if block.slice.number in used and block.slice.volume in live
            }
            for key in sorted(self._lost)[:100]:
                _log.error("a block is missing or damaged in the source's store, and cannot be copied", key=key)

    # --- stores ---

    def _refresh_pairs(self) -> None:
        pairs: dict[int, StorePair | None] = {0: None}  # volume 0 stands for files that were not chosen
        self._pairs = pairs | {volume.id: self._pair_of(volume) for volume in self._client.own_volumes()}
        self._retry(self._note_prefixes)

    def _note_prefixes(self) -> None:
        for url, sources in self._own_stores(self._active_pairs()).items():
            mirror_store.note_prefixes(self._open(url), self._group, sources)

    def _own_stores(self, pairs: list[StorePair]) -> dict[str, dict[str, str]]:
        """Map each of the mirror's own stores to its prefixes and their source stores. Empty if this is not a mirror."""
        urls = {self._store, *(pair.target for pair in pairs)} if self._store else ()
        return {url: _sources(pair for pair in pairs if pair.target == url) for url in urls}

    def _pair_of(self, volume: admin_pb2.Volume) -> StorePair | None:
        settings = VolumeSettings.parse(volume.settings_json)
        if self._store:
            source, target = settings.store_url, mirror.store_at(self._store, volume.settings_json)
        else:
            source = settings.previous_store if self._before is None else self._before.get(volume.name, "")
            target = settings.store_url
        is_copied = source and not volume.destroyed and chosen.of_volume(self._only, volume.name) is not Coverage.NONE
        previous = settings.previous_store if self._store else ""
        return StorePair(source, target, settings.objects(volume.name), settings.block_bytes, previous) if is_copied else None

    def _active_pairs(self) -> list[StorePair]:
        """Return the store pairs of the volumes whose data is copied."""
        return [pair for pair in self._pairs.values() if pair is not None]

    def _pair(self, volume: int) -> StorePair | None:
        """Return a volume's store pair, or None if its data is not copied or it no longer exists."""
        if volume not in self._pairs:
            self._refresh_pairs()  # the volume may be new
        return self._pairs.setdefault(volume, None)

    def _block(self, key: str) -> BlockId:
        """Return the block that an object key names. Raises ValueError if it belongs to no volume that is copied."""
        prefix = key.partition("/")[0]
        for pair in self._active_pairs():
            if any(prefix == candidate for _, candidate in pair.objects.prefixes()):
                return pair.objects.block(key)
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
                for to_copy in slices:
                    pair = self._pair(to_copy.volume)
                    if pair is None:
                        continue
                    for index in range(-(-to_copy.size // pair.block_bytes)):
                        if len(running) >= 2 * self._threads:
                            self._collect_results(running)
                        running.add(threads.submit(self._copy_block, to_copy, index, pair))
                while running:
                    self._collect_results(running)
            except BaseException:
                self._patient = False  # otherwise running copies could retry forever, and block the pool's shutdown
                threads.shutdown(wait=False, cancel_futures=True)
                raise

    def _collect_results(self, running: set[Future[BlockOutcome]]) -> None:
        done, _ = wait(running, _REPORT_S, FIRST_COMPLETED)
        # Report even without progress, so that the status shows the reason.
        if self._clock() - self._last_report_s >= _REPORT_S:
            self._report()
        for future in done:
            running.discard(future)
            block = future.result()
            self._pending_bytes -= block.size
            if block.outcome is CopyOutcome.COPIED:
                self.blocks += 1
                self.bytes += block.size
            elif block.outcome is CopyOutcome.THERE:
                self.there += 1
            elif block.outcome is CopyOutcome.ARCHIVED:
                self._archived[block.slice.volume] += 1
            else:
                self._lost[block.key] = block

    def _copy_block(self, to_copy: Slice, index: int, pair: StorePair) -> BlockOutcome:
        """Copy one block. Runs in a thread."""
        size = block_size(to_copy.size, index, pair.block_bytes)
        key = pair.objects.key(to_copy.number, index, size)
        block_id = pair.objects.block(key)

        def copy() -> CopyOutcome:
            source = self._open(pair.source, pair.previous)
            prefix = pair.objects.prefix
            outcome = copy_block(source, self._open(pair.target), key, block_id, self._pace, deep=self._deep)
            if outcome is CopyOutcome.MISSING and self._store and not _has_volume(source, prefix):
                message = f"{pair.source} has nothing below {prefix}/, so on this machine it is not the source's store"
                raise ObjectStoreError(message, transient=False)
            return outcome

        return BlockOutcome(to_copy, key, size, self._retry(copy))

    def _retry(self, step: Callable[[], T]) -> T:
        """Run `step`. In `patient` mode, retry after store errors, unless the URL is invalid or the store is full."""
        backoff = Backoff(_RETRY)
        while True:
            try:
                result = step()
                self._last_error = ""
                return result
            except ObjectStoreError as error:
                if not self._patient or isinstance(error, StoreUrlError | ObjectStoreFull):
                    raise
                self._require_same_stores()
                if not self._last_error:
                    _log.warning("a store does not work; trying again", why=str(error))
                self._last_error = str(error)
            self._sleep(backoff.next())

    def _require_same_stores(self) -> None:
        """Raise Replacement if a volume is gone or has changed its store, so that the old store is not retried forever."""
        volumes = self._client.own_volumes()
        live_ids = {volume.id for volume in volumes if not volume.destroyed}
        if any(map(self._pairs.get, self._pairs.keys() - live_ids)):
            raise Replacement("a volume was destroyed or moved")
        for volume in volumes:
            pair = self._pairs.get(volume.id)
            url = VolumeSettings.parse(volume.settings_json).store_url
            if pair is not None and url != (pair.source if self._store else pair.target):
                raise Replacement(f"the store of volume {volume.name} was changed")

    def _report(self, index: int = 0, now_ns: int = 0) -> None:
        """Report the progress to the mirror, if it has changed. Start a probe if one is due."""
        if not self._store or self._is_quiet:
            return
        if self._clock() - self._probed_s >= PROBE_S:
            self._probed_s = self._clock()
            self._probe.start(self._own_stores(self._active_pairs()), self._group, self._due_samples())
        hazard = _REFILLING if self._is_refilling else self._hazard
        error = self._last_error or self._probe.trouble or hazard
        report = changelog_pb2.CopyReport(
            store=self._store,
            data_index=index,
            data_ns=now_ns,
            pending_bytes=self._pending_bytes,
            lost_blocks=len(self._lost),
            trouble=error or why_skipped(self._archived.total()) or _single_copy_warning(self._only_here().values()),
            incomplete=[positions.EVERY_VOLUME] if hazard else sorted(self._incomplete()),
        )
        self._last_report_s = self._clock()
        if report != self._last_report:
            self._client.mirror_copied(report)
            self._last_report = report

    def _only_here(self) -> dict[int, StorePair]:
        """Return the volumes that use the mirror's store as their own store, and therefore have no second copy."""
        return {volume: pair for volume, pair in self._pairs.items() if pair and pair.source == pair.target}

    def _incomplete(self) -> set[int]:
        """The volumes that are known to have no complete copy."""
        return {block.slice.volume for block in self._lost.values()} | self._archived.keys() | self._only_here().keys()

    # --- samples ---

    def _due_samples(self) -> dict[Slice, StorePair]:
        """Return the next samples to probe, skipping incomplete volumes, whose samples may never have been copied."""
        due, incomplete = {}, self._incomplete()
        for volume in list(islice(self._samples, SAMPLES_MAX)):
            sample = self._samples[volume] = self._samples.pop(volume)
            if volume not in incomplete and (pair := self._pairs.get(volume)):
                due[sample] = pair
        return due

    def _confirm_loss(self) -> bool:
        """Recheck the samples that the probe did not find. If any is still missing and in use, report it and return True."""
        if not (suspects := self._probe.missing):
            return False
        # A probe that overlapped the last scan may report a sample that this scan has replaced.
        suspects = {sample: pair for sample, pair in suspects.items() if self._samples.get(sample.volume) == sample}
        missing = [sample for sample, pair in suspects.items() if self._retry(partial(self._probe.lacks, sample, pair))]
        self._probe.missing = {}
        if not missing:
            return False
        began_s = self._clock()
        oldest: dict[int, Slice] = {}
        for piece in self._client.slices_in_use(copies=True):
            for used in map(Slice, piece.used, piece.sizes, piece.volumes):
                _keep_oldest(oldest, used)
        self._samples = {volume: oldest[volume] for volume in (*self._samples, *oldest) if volume in oldest}
        # Samples may be deleted constantly. Delay the next probe, so that replacing them takes at most a tenth of the time.
        self._probed_s = began_s + 10 * (self._clock() - began_s)
        if volumes := {sample.volume for sample in missing if oldest.get(sample.volume) == sample} - self._incomplete():
            _log.error(_REFILLING, volumes=sorted(volumes))
            self._is_refilling = True
            self._report(self._last_report.data_index, self._last_report.data_ns)
        return bool(volumes)

    # --- new data ---

    def follow(self, connect: Callable[[], AbstractContextManager[AdminClient]]) -> None:
        """Copy new data until the mirror's store changes, or the server that started this process exits.

        `connect` opens additional clients for the same mirror. Raises the same errors as `once`.
        """
        parent, is_patient = os.getppid(), self._patient
        while os.getppid() == parent:
            try:
                self._follow(connect, parent)
            except ObjectStoreFull as error:
                _log.warning("the mirror's store is full; removing its garbage", why=str(error))
                self._patient = is_patient
                self._last_error = f"{error}; enlarge the store, or remove files at the source"
                self._report()
                self._make_room()

    def _make_room(self) -> None:
        """Free space in a full store: remove the objects that are unused both now and after a grace period for readers."""
        self._previously_needed = _NeededAt(_needed_by_all(self._client, full_at=self._group)[0], self._clock())
        self._sleep(FULL_DELAY_S)
        self.remove_garbage(is_full=True)

    def _follow(self, connect: Callable[[], AbstractContextManager[AdminClient]], parent: int) -> None:
        self.once()
        self._probed_s = self._clock()
        scanned_s = self._clock()
        scan_thread = threading.Thread()
        while os.getppid() == parent:
            if self._clock() - scanned_s >= SCAN_INTERVAL_S and not scan_thread.is_alive():
                scanned_s = self._clock()
                scan_thread = threading.Thread(target=self.rescan, args=(connect,), name="look", daemon=True)
                scan_thread.start()
            self._sleep(_POLL_S)
            if not self.catch_up() or self._confirm_loss():
                self.once()

    def rescan(self, connect: Callable[[], AbstractContextManager[AdminClient]]) -> None:
        """Run a full scan and remove garbage. With large stores that takes long, so new slices are copied meanwhile."""
        with connect() as client:
            scanner = MirrorCopier(client, pace=self._pace, threads=1, clock=self._clock, sleep=self._sleep)
            scanner._is_quiet, scanner._previously_needed = True, self._previously_needed
            try:
                lost_before, archived_before = frozenset(self._lost), self._archived.copy()
                scanner.once()
                self._checks.append(
                    _BackgroundScan(lost_before, scanner._lost, scanner._hazard, archived_before, scanner._archived)
                )
                if scanner._group == FIRST:
                    scanner.remove_garbage()
            except (ClientError, ObjectStoreError, OSError) as error:
                _log.warning("the check of the mirror's store failed; its garbage stays for now", why=str(error))
            finally:
                self._previously_needed = scanner._previously_needed
                scanner.close()

    def catch_up(self) -> bool:
        """Copy new slices. Returns False if a full scan is needed."""
        reply = self._client.mirror_arrived(self._position)
        if (reply.store, tuple(reply.only)) != (self._store, self._only):
            raise Replacement("the mirror's store was changed")
        if reply.missed:
            return False
        arrived = {
            new_slice
            for new_slice in map(Slice, reply.slices, reply.sizes, reply.volumes)
            if self._pair(new_slice.volume) is not None
        }
        while self._checks:  # merge the results, because a scan does not know about blocks that were lost after it began
            check = self._checks.popleft()
            self._lost = {key: block for key, block in self._lost.items() if key not in check.lost_before} | check.lost
            self._hazard = check.hazard
            self._archived = self._archived - check.archived_before + check.archived
        lost_before = len(self._lost)
        self._pending_bytes = sum([new_slice.size for new_slice in arrived])
        self._copy(sorted(arrived))
        for copied in arrived:
            _keep_oldest(self._samples, copied)
        if len(self._lost) > lost_before:
            self._forget_removed()
        self._position = reply.position
        if reply.source_index:
            self._report(reply.source_index, reply.source_ns)
        return True

    # --- garbage ---

    def remove_garbage(self, *, is_full: bool = False) -> int:
        """Remove the objects that no Raft group needs now or needed at an earlier call, and return their number.

        The candidates' keys are kept in a temporary file. Raises ClientError, ObjectStoreError and OSError.
        """
        current_pairs = filter(None, map(self._pair_of, census.take(self._client.each_group()).volumes))
        # Read the recorded prefixes first, so that the volume list below includes every volume that uses them.
        recorded = {url: mirror_store.prefixes(self._open(url)) for url in self._own_stores(list(current_pairs))}
        needed_now, volumes = _needed_by_all(self._client)
        latest = _NeededAt(needed_now, self._clock())
        earlier = self._previously_needed = self._previously_needed or latest
        if (age_s := latest.at_s - earlier.at_s) < (FULL_DELAY_S if is_full else DELAY_S):
            return 0
        before_s = time.time() - (0 if is_full else age_s + YOUNG_S)
        pairs = list(filter(None, map(self._pair_of, volumes)))
        in_use, removed = _sources(pairs), 0
        source_urls = {VolumeSettings.parse(volume.settings_json).store_url for volume in volumes}
        for url, prefixes in recorded.items():
            destroyed = {
                prefix: source
                for prefix, source in prefixes.items()
                if prefix not in in_use and (source in source_urls or not self._may_be_owned(source, prefix))
            }
            sources = {pair.objects.prefix: pair.source for pair in pairs if pair.target == url} | destroyed
            removed += self._clean(self._open(url), sources, earlier.needed, before_s, self._group if is_full else None)
        self._previously_needed = latest
        if removed:
            _log.info("garbage was removed from the mirror's store", objects=removed)
        return removed

    def _may_be_owned(self, url: str, prefix: str) -> bool:
        """Whether a volume may still use this prefix in the store at `url`.

        Another mirror, which follows that volume, may have recorded the prefix in this mirror's store.
        """
        try:
            return ownership.read(self._open(url), prefix) is not None
        except ObjectStoreError:
            return True

    def _clean(
        self,
        store: ObjectStore,
        sources: Mapping[str, str],
        earlier: garbage.NeededSlices,
        before_s: float,
        full_at: int | None,
    ) -> int:
        """Remove the garbage below the prefixes of `sources` from one store, and return the number of objects."""
        removed = 0
        with tempfile.TemporaryFile("w+") as file:
            leaked = LeakedFile(file)
            for prefix, source in sources.items():
                if ownership.read(store, prefix) is not None:
                    continue
                try:
                    _copy_notes(self._open(source), store, prefix)  # they may say that another volume needs the objects
                except ObjectStoreError as error:  # the store of a destroyed volume may be gone for good
                    _log.warning(
                        "garbage stays in the mirror's store: the source's store failed", prefix=prefix, why=str(error)
                    )
                else:
                    garbage.sum_tallies(garbage.survey(store, prefix, earlier, before_s, garbage.KeyRange()), leaked)
            recheck = cache(lambda: _needed_by_all(self._client, full_at=full_at)[0])  # evaluated after all listings
            for prefix, due in groupby(leaked, lambda info: info.key.partition("/")[0]):
                removed += max((progress.objects for progress in garbage.remove(store, prefix, due, recheck)), default=0)
        return removed


def _keep_oldest(by_volume: dict[int, Slice], candidate: Slice) -> None:
    if candidate < by_volume.setdefault(candidate.volume, candidate):
        by_volume[candidate.volume] = candidate


def why_skipped(archived: int) -> str:
    """Return a message saying that `archived` blocks were skipped, or "" if there are none."""
    return f"{archived} archived blocks were skipped; `keelfs file recall` at the source brings them back" if archived else ""


def _single_copy_warning(pairs: Iterable[StorePair]) -> str:
    """Return a warning about the first of these volumes, whose only copy is in the mirror's store, or "" if there is none."""
    advice = "move that volume to the source's site with `keelfs volume set --store`"
    return next((f"{pair.target} has the only copy of {pair.objects.prefix}/; {advice}" for pair in pairs), "")


def _has_volume(store: ObjectStore, prefix: str) -> bool:
    """Whether a store has any object of a volume. Its ownership record is the quickest to find."""
    return any(store.list(f"{prefix}/{sharing.FOLDER}/")) or any(store.list(f"{prefix}/"))


def _sources(pairs: Iterable[StorePair]) -> dict[str, str]:
    """Map each prefix to the source store that holds its objects."""
    return {prefix: pair.source for pair in pairs for _, prefix in pair.objects.prefixes()}


def _needed_by_all(client: AdminClient, *, full_at: int | None = None) -> tuple[garbage.NeededSlices, list[admin_pb2.Volume]]:
    """Return the needed slices and the volumes of all Raft groups. Raises ClientError if a group or volume may be missing.

    An object enters the store only after some group has applied the allocation of its number. So the highest counter is safe,
    even for the numbers of a group that is behind.

    `full_at` is the group that has found the store full, if any. Slices in the delete queue then do not count as needed.
    Neither do that group's allocations, which include deleted slices; its next scan copies whatever is committed meanwhile.
    """
    clients = client.each_group()
    before = census.take(clients)
    total = garbage.NeededSlices(SliceSet(), SliceSet(), [], 0)
    for group, group_client in clients.items():
        slices = collect_needed(group_client.slices_in_use(copies=True))
        if full_at is not None:
            slices = slices._replace(pending_deletions=SliceSet(), allocated=[] if group == full_at else slices.allocated)
        total = total.joined(slices)
    after = census.take(clients)
    if reason := census.why_incomplete(before, after):
        raise ClientError(reason)
    return total, after.volumes


def _copy_notes(source: ObjectStore, target: ObjectStore, prefix: str) -> None:
    """Copy the sharing notes, which record the slices below a prefix that other volumes need.

    The copy of a withdrawn note is not removed, which is safe because it only keeps too much data. Raises ObjectStoreError.
    """
    skipped = {info.key for info in target.list(f"{prefix}/{sharing.FOLDER}/")}
    skipped.add(ownership.record_key(prefix))  # the owner of the originals does not own the copies
    for note in list(source.list(f"{prefix}/{sharing.FOLDER}/")):
        # Backups only read the store that has their note, so their notes are not copied.
        if note.key not in skipped and not sharing.is_of_backups(note.key) and not sharing.is_mark(note.key):
            target.put(note.key, (source.get(note.key),))
