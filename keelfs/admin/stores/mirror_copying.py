"""Fills a mirror's own store: copies from the source's store every referenced object that is missing.

First a full scan compares the objects in use with the store's listing. After that, the mirror's leader reports new slices
(metaserver/mirror/mirror_store.py). No progress is kept on disk: the store itself shows what is there, so a new process
continues where the last one was killed.

Rules
 - Oldest slices first. Each block is verified against its digest before it is stored, and skipped if it already exists.
 - When everything that was in use at some index of the source has been copied, that index is reported to the mirror.
 - Objects that the source's store lacks or has damaged cannot be copied. They delay nothing else, but their volumes are
   reported as incomplete. If the metadata no longer refer to the slice a moment later, it was removed, and is forgotten. A
   store that has nothing of the volume, such as an empty mountpoint, is not the source's, and counts as failed.
 - Archived objects are never restored. Their volumes are incomplete too, until a full scan after their recall copies them.
 - Each full scan checks the bucket's policies. While one of them would destroy objects, all volumes count as incomplete.
 - While following, the copier regularly reads one object of each own store, so that an idle mirror also notices a fault. It
   also checks a *sample* of each volume, its oldest slice. If the sample is missing but in use, a full scan begins at once.
 - Each Raft group copies the data of its own volumes, to the same store. Only the first removes garbage (mirror_garbage.py).
 - When the store is full, room is made and a new scan begins, because the slices that did not fit may have been deleted.

On a promoted mirror whose store was incomplete, the same code copies the rest from the source's former store.
"""

from __future__ import annotations

import heapq
import math
import operator
import os
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from keelfs.admin.stores import mirror_store
from keelfs.admin.stores.garbage import collect_needed
from keelfs.admin.stores.mirror_garbage import MirrorGarbage
from keelfs.admin.stores.own_store_probe import OwnStoreProbe
from keelfs.admin.stores.store_pairs import Replacement, Slice, StorePair, StorePairs, copy_notes
from keelfs.base.errors import ClientError
from keelfs.base.log import get_logger
from keelfs.base.rate import Pace
from keelfs.base.retry import Backoff, RetryPolicy
from keelfs.core.cluster import positions
from keelfs.core.cluster.catalog import FIRST
from keelfs.objects import policies, sharing
from keelfs.objects.copying import CopyOutcome, copy_block
from keelfs.objects.garbage import SliceSet
from keelfs.objects.inventory import Inventory
from keelfs.objects.layout import block_size
from keelfs.objects.object_store import ObjectStore, ObjectStoreError, ObjectStoreFull, StoreUrlError
from keelfs.objects.slices import digest_at
from keelfs.protos import changelog_pb2
from keelfs.rpc.admin_client import AdminClient

#: Slices per pass; the next scan finds the rest.
SLICES_MAX: Final = 500_000
#: The time between two full scans.
SCAN_INTERVAL_S: Final = 3600.0
PROBE_S: Final = 15.0
#: Samples per probe; the volumes take turns.
SAMPLES_MAX: Final = 16
_DIGESTS_AT_ONCE: Final = 256
_POLL_S: Final = 1.0
_REPORT_S: Final = 1.0
_RETRY: Final = RetryPolicy(0.5, 30.0)
_REFILLING: Final = "objects have disappeared from the mirror's store, and are being copied again"


_log = get_logger(__name__)


class ScanResult(NamedTuple):
    """The result of a full scan of the slices in use at `index` of the source. New slices are reported from `position` on."""

    position: int
    arrived_bytes: int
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
            total = CopyCounts._make(map(operator.add, total, part, strict=True))
        return total


class _BackgroundScan(NamedTuple):
    """The result of a full scan in the background. The `*_before` fields are the copier's values when the scan began."""

    lost_before: frozenset[str]
    lost: dict[str, BlockOutcome]
    hazard: str
    archived_before: Counter[int]
    archived: Counter[int]


class MirrorCopier:
    """Fills a mirror's store. `once` copies the current data, and `follow` keeps copying new data.

    With `patient`, store errors are reported and retried instead of raised. With `deep`, existing objects are also read, and
    replaced if damaged. `before` limits the copy to some volumes, and maps their names to the stores to copy from.
    `on_block` is told about each block.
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
        on_block: Callable[[BlockOutcome], None] = lambda _: None,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._client = client
        self._pace = pace
        self._threads = threads
        self._patient = patient
        self._deep = deep
        self._on_block = on_block
        self._clock = clock
        self._sleep = sleep
        self._pairs = StorePairs(client, before)
        self.garbage: Final = MirrorGarbage(client, self._pairs, clock)
        self._position = 0
        self._last_error = ""
        self._is_quiet = False
        self._pending_bytes = 0
        self._counted = (0, 0)  # the position and `arrived_bytes` up to which `_pending_bytes` covers the slices
        self._uses_source = False
        self._last_report = changelog_pb2.CopyReport()
        self._last_report_s = 0.0
        self.blocks = self.bytes = self.there = 0
        self._lost: dict[str, BlockOutcome] = {}
        self._archived: Counter[int] = Counter()  # block counts by volume; there may be too many keys to keep
        self._hazard = ""  # a policy of the mirror's bucket that destroys objects
        self._checks: deque[_BackgroundScan] = deque()  # from the thread of `rescan`
        self._probe = OwnStoreProbe(self._pairs.open)
        self._probed_s = math.inf  # no probes until `follow` starts
        self._samples: dict[int, Slice] = {}  # by volume, in round-robin order
        self._is_refilling = False

    @property
    def done(self) -> CopyCounts:
        return CopyCounts(self.blocks, self.bytes, self.there, tuple(sorted(self._lost)), self._archived.total())

    def progress(self) -> int | None:
        """A number that grows with each block, or None unless the copier needs the source's store now. For any thread."""
        return self.blocks + self.there if self._uses_source else None

    @contextmanager
    def _using_source(self) -> Iterator[None]:
        self._uses_source = True
        try:
            yield
        finally:
            self._uses_source = False

    def close(self) -> None:
        self._pairs.close()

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
        with self._using_source():
            for pair in self._pairs.active():  # after a promotion, volumes check these notes before they delete in this store
                for _, prefix in pair.objects.prefixes():
                    self._retry(partial(self._share, pair, prefix))
        self._hazard = self._check_policies()
        self._position, self._counted = first.position, (first.position, first.arrived_bytes)
        self._pending_bytes, self._is_refilling = 0, False
        self._report(first.index, first.now_ns)
        return self.done

    def _scan(self, after: int) -> ScanResult:
        """Copy the missing slices with numbers above `after`: the oldest first, and at most SLICES_MAX."""
        begin = self._client.mirror_arrived(0)
        self._pairs.store, self._pairs.only, self._pairs.group = begin.store, tuple(begin.only), begin.group
        self._refresh_pairs()
        inventories = {
            (pair.target, prefix): self._inventory(pair, prefix)
            for pair in ([] if self._deep else self._pairs.active())
            for _, prefix in pair.objects.prefixes()
        }
        pending_bytes = pending = 0
        index = now_ns = 0

        def missing() -> Iterator[Slice]:
            nonlocal pending_bytes, pending, index, now_ns
            seen = SliceSet()
            for piece in self._client.slices_in_use(copies=True):
                index, now_ns = max(index, piece.source_index), max(now_ns, piece.source_ns)
                for candidate in map(Slice, piece.used, piece.sizes, piece.volumes, strict=True):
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
        self._pending_bytes, self._counted = pending_bytes, (begin.position, begin.arrived_bytes)
        self._copy(chosen)
        return ScanResult(*self._counted, index, now_ns, chosen[-1].number if len(chosen) < pending else 0)

    def _check_policies(self) -> str:
        """The first policy of the mirror's bucket that would destroy objects; empty if none is known."""
        for url, sources in self._pairs.own_stores(self._pairs.active()).items():
            for finding in policies.check(url, prefixes=sources):
                if finding.is_fatal:
                    return finding.text
        return ""

    def _share(self, pair: StorePair, prefix: str) -> None:
        copy_notes(self._pairs.open(pair.source), self._pairs.open(pair.target), prefix)

    def _inventory(self, pair: StorePair, prefix: str) -> Inventory:
        take = partial(Inventory, prefix, pair.block_bytes, compressed=pair.objects.compressed)
        return self._retry(lambda: take(self._pairs.open(pair.target).list(f"{prefix}/chunks/")))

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
        self._pairs.refresh()
        self._retry(self._note_prefixes)

    def _note_prefixes(self) -> None:
        for url, sources in self._pairs.own_stores(self._pairs.active()).items():
            mirror_store.note_prefixes(self._pairs.open(url), self._pairs.group, sources)

    def _pair(self, volume: int) -> StorePair | None:
        """Return a volume's store pair, or None if its data is not copied or it no longer exists."""
        if volume not in self._pairs.by_volume:
            self._refresh_pairs()  # the volume may be new
        return self._pairs.by_volume.setdefault(volume, None)

    # --- copying ---

    def _copy(self, slices: Iterable[Slice]) -> None:
        """Copy slices in order. Raises the same errors as `once`."""
        running: set[Future[BlockOutcome]] = set()
        with self._using_source(), ThreadPoolExecutor(self._threads, thread_name_prefix="copy") as threads:
            try:
                for to_copy, digests in self._with_digests(slices):
                    pair = self._pair(to_copy.volume)
                    if pair is None:
                        continue
                    for index in range(-(-to_copy.size // pair.block_bytes)):
                        if len(running) >= 2 * self._threads:
                            self._collect_results(running)
                        running.add(threads.submit(self._copy_block, to_copy, index, pair, digest_at(digests, index)))
                while running:
                    self._collect_results(running)
            except BaseException:
                self._patient = False  # otherwise running copies could retry forever, and block the pool's shutdown
                threads.shutdown(wait=False, cancel_futures=True)
                raise

    def _with_digests(self, slices: Iterable[Slice]) -> Iterator[tuple[Slice, bytes]]:
        remaining = iter(slices)
        while batch := list(islice(remaining, _DIGESTS_AT_ONCE)):
            yield from zip(batch, self._client.slice_digests([each.number for each in batch]), strict=True)

    def _collect_results(self, running: set[Future[BlockOutcome]]) -> None:
        done, _ = wait(running, _REPORT_S, FIRST_COMPLETED)
        # Report even without progress, so that the status shows the reason.
        if self._clock() - self._last_report_s >= _REPORT_S:
            self._report()
        for future in done:
            running.discard(future)
            block = future.result()
            self._pending_bytes -= block.size
            self._on_block(block)
            if block.outcome is CopyOutcome.COPIED:
                self.blocks += 1
                self.bytes += block.size
            elif block.outcome is CopyOutcome.THERE:
                self.there += 1
            elif block.outcome is CopyOutcome.ARCHIVED:
                self._archived[block.slice.volume] += 1
            elif not (block.outcome is CopyOutcome.MISSING and self._has_losses(block.slice.volume)):
                self._lost[block.key] = block

    def _has_losses(self, volume: int) -> bool:
        """Whether the source itself reports the blocks that it lacks. A mirror that has all others is as good as the source."""
        pair = self._pairs.by_volume.get(volume)
        return bool(self._pairs.store) and pair is not None and pair.has_losses

    def _copy_block(self, to_copy: Slice, index: int, pair: StorePair, digest: bytes) -> BlockOutcome:
        """Copy one block. Runs in a thread."""
        size = block_size(to_copy.size, index, pair.block_bytes)
        key = pair.objects.key(to_copy.number, index, size)
        block_id = pair.objects.block(key)

        def copy() -> CopyOutcome:
            source = self._pairs.open(pair.source, pair.previous)
            prefix = pair.objects.prefix
            target = self._pairs.open(pair.target)
            outcome = copy_block(source, target, key, block_id, self._pace, digest=digest, deep=self._deep)
            if outcome is CopyOutcome.MISSING and self._pairs.store and not _has_volume(source, prefix):
                message = f"{pair.source} has nothing below {prefix}/, so on this machine it is not the source's store"
                raise ObjectStoreError(message, transient=False)
            return outcome

        return BlockOutcome(to_copy, key, size, self._retry(copy))

    def _retry[T](self, step: Callable[[], T]) -> T:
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
                self._pairs.require_same()
                if not self._last_error:
                    _log.warning("a store does not work; trying again", why=str(error))
                self._last_error = str(error)
            self._sleep(backoff.next())

    def _report(self, index: int = 0, now_ns: int = 0) -> None:
        """Report the progress to the mirror, if it has changed. Start a probe if one is due."""
        if not self._pairs.store or self._is_quiet:
            return
        if self._clock() - self._probed_s >= PROBE_S:
            self._probed_s = self._clock()
            self._probe.start(
                self._pairs.own_stores(self._pairs.active()),
                self._pairs.group,
                self._due_samples(),
            )
        hazard = _REFILLING if self._is_refilling else self._hazard
        error = self._last_error or self._probe.trouble or hazard
        report = changelog_pb2.CopyReport(
            store=self._pairs.store,
            data_index=index,
            data_ns=now_ns,
            pending_bytes=self._pending_bytes,
            position=self._counted[0],
            arrived_bytes=self._counted[1],
            lost_blocks=len(self._lost),
            trouble=error or why_skipped(self._archived.total()) or _single_copy_warning(self._only_here().values()),
            incomplete=[positions.EVERY_VOLUME] if hazard else sorted(self.incomplete()),
        )
        self._last_report_s = self._clock()
        if report != self._last_report:
            self._client.mirror_copied(report)
            self._last_report = report

    def _only_here(self) -> dict[int, StorePair]:
        """Return the volumes that use the mirror's store as their own store, and therefore have no second copy."""
        return {volume: pair for volume, pair in self._pairs.by_volume.items() if pair and pair.source == pair.target}

    def incomplete(self) -> set[int]:
        """The volumes that are known to have no complete copy."""
        return {block.slice.volume for block in self._lost.values()} | self._archived.keys() | self._only_here().keys()

    # --- samples ---

    def _due_samples(self) -> dict[Slice, StorePair]:
        """Return the next samples to probe, skipping incomplete volumes, whose samples may never have been copied."""
        due, incomplete = {}, self.incomplete()
        for volume in list(islice(self._samples, SAMPLES_MAX)):
            sample = self._samples[volume] = self._samples.pop(volume)
            if volume not in incomplete and not self._has_losses(volume) and (pair := self._pairs.by_volume.get(volume)):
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
            for used in map(Slice, piece.used, piece.sizes, piece.volumes, strict=True):
                _keep_oldest(oldest, used)
        self._samples = {volume: oldest[volume] for volume in (*self._samples, *oldest) if volume in oldest}
        # Samples may be deleted constantly. Delay the next probe, so that replacing them takes at most a tenth of the time.
        self._probed_s = began_s + 10 * (self._clock() - began_s)
        if volumes := {sample.volume for sample in missing if oldest.get(sample.volume) == sample} - self.incomplete():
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
                self.garbage.make_room(self._sleep)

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
            scanner._is_quiet, scanner.garbage.previously_needed = True, self.garbage.previously_needed
            try:
                lost_before, archived_before = frozenset(self._lost), self._archived.copy()
                scanner.once()
                self._checks.append(
                    _BackgroundScan(lost_before, scanner._lost, scanner._hazard, archived_before, scanner._archived)
                )
                if scanner._pairs.group == FIRST:
                    scanner.garbage.remove()
            except (ClientError, ObjectStoreError, OSError) as error:
                _log.warning("the check of the mirror's store failed; its garbage stays for now", why=str(error))
            finally:
                self.garbage.previously_needed = scanner.garbage.previously_needed
                scanner.close()

    def catch_up(self) -> bool:
        """Copy new slices. Returns False if a full scan is needed."""
        reply = self._client.mirror_arrived(self._position)
        if (reply.store, tuple(reply.only)) != (self._pairs.store, self._pairs.only):
            raise Replacement("the mirror's store was changed")
        if reply.missed:
            return False
        arrived = {
            new_slice
            for new_slice in map(Slice, reply.slices, reply.sizes, reply.volumes, strict=True)
            if self._pair(new_slice.volume) is not None
        }
        while self._checks:  # merge the results, because a scan does not know about blocks that were lost after it began
            check = self._checks.popleft()
            self._lost = {key: block for key, block in self._lost.items() if key not in check.lost_before} | check.lost
            self._hazard = check.hazard
            self._archived = self._archived - check.archived_before + check.archived
        lost_before = len(self._lost)
        self._pending_bytes = sum([new_slice.size for new_slice in arrived])
        self._counted = reply.position, reply.arrived_bytes
        self._copy(sorted(arrived))
        for copied in arrived:
            _keep_oldest(self._samples, copied)
        if len(self._lost) > lost_before:
            self._forget_removed()
        self._position = reply.position
        if reply.source_index:
            self._report(reply.source_index, reply.source_ns)
        return True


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
