"""Directory listings: answers readdir, and prefetches pages of entries with their attributes.

Readers, lookups and the prefetch share one request for a directory's next page. Prefetching starts after a few lookups have
missed the cache within a second. It continues page by page while there is credit, which programs earn by using entries
(prefetch_credit.py).

While programs read files for the first time, pages also include the first chunks of small files (lookahead.py). Those files can
then be opened and read without a request. This *lookahead* lists the directories in which files are read, and their
subdirectories. A lookup that goes to the server also returns the file's first chunk, so a file of a huge data set costs one
request.

Prefetching from a directory's beginning does not help if the directory does not fit into the caches. Lookups then also ask for
each entry's cookie. If a program follows the order of the listing, the entries after its position are prefetched.

If a directory is too large for the cache, each handle has a *window*: a private listing of a page or two (dir_cache.py). In a
directory that many mounts change, the watch may end before each page arrives. Readers of that directory then bypass the cache.

The cookies that readers get also say where their listing ends (core/listing_position.py). So two listings with different ends
share no position, and the kernel cannot continue one of them with its copy of the other.

The kernel keeps its own copy of a listing while the directory is unchanged, but only until the listed names expire. A new
READDIRPLUS then renews many names at once, which would otherwise cost a LOOKUP each. An invalidation drops the kernel's copy.
But if the invalidation overtakes an answer, the kernel adds that answer's outdated entries to a new copy. So the next request
on the same handle drops the copy again, and newer handles do not use the copy until that handle is closed.
"""

from __future__ import annotations

import asyncio
import errno
import mmap
import os
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from google.protobuf.message import DecodeError

from keelfs.base.bounded import Recent
from keelfs.base.errors import FsError
from keelfs.client.attr import Attr, parent_of, parse
from keelfs.client.cache.directory import END, CachedDirectory
from keelfs.client.cache.lookahead import Lookahead
from keelfs.client.cache.prefetch_credit import UNPAID_MISSES, PrefetchCredit
from keelfs.client.files.access_times import AccessTimes
from keelfs.client.files.metadata_cache import MetadataCache
from keelfs.client.files.one_mount_locks import OneMountLocks
from keelfs.client.files.open_files import DirHandle, KernelListing, UncachedPage
from keelfs.client.files.trash_paths import TrashPaths, cred_for_names
from keelfs.client.operations import Caller, DirItem, Opened
from keelfs.client.session.slice_service import first_map
from keelfs.core.listing_position import ListingPosition
from keelfs.core.model import DIRECTORY_TYPE
from keelfs.objects.slices import ChunkMap
from keelfs.protos import meta_pb2 as pb

PAGE_ENTRIES: Final = 1000
MISSES: Final = 3
MISSES_WITHIN_S: Final = 1.0
_PACKED_PAGES: Final = 3  # the leader may send this many pages in one answer when many mounts read a directory
_DOTS_END: Final = 2
_BATCH_MIN: Final = 32
_LACKING_MAX: Final = 8
_WALK_PAGES_MAX: Final = 256
_WALKS_MAX: Final = 4  # directories that are read ahead at a time
_IN_KERNEL_MAX: Final = 20_000
_DIRENT_BYTES: Final = 24  # struct fuse_dirent without its name, which is padded to a multiple of 8 bytes


def page_request(ino: int, after: int, entries: int = PAGE_ENTRIES, *, first_chunks: bool = False) -> pb.Request:
    """The request for one page of a directory's entries, with their attributes."""
    packed = _PACKED_PAGES * entries if entries >= PAGE_ENTRIES else entries
    return pb.Request(
        readdir=pb.ReadDir(ino=ino, after=after, limit=entries, attrs=True, packed_limit=packed, first_chunks=first_chunks)
    )


def _map_of(first_chunk: bytes | None) -> ChunkMap | None:
    if first_chunk is None:
        return None
    try:
        return first_map(pb.Response.FromString(first_chunk))
    except DecodeError:
        return None


def _ends_with_full_page(items: Sequence[DirItem]) -> bool:
    """Return whether the kernel's copy of these entries would fill its last page. No entry spans two pages."""
    used = 0
    for item in items:
        size = _DIRENT_BYTES + ((len(item.name) + 7) & ~7)
        used = used + size if used + size <= mmap.PAGESIZE else size
    return used == mmap.PAGESIZE


class Listings:
    def __init__(
        self,
        cache: MetadataCache,
        times: AccessTimes,
        clock: Callable[[], float],
        page_entries: int = PAGE_ENTRIES,
        entry_ttl_s: float = 0.0,
        prefetch: bool = True,
    ) -> None:
        self._cache = cache
        self._times = times
        self.trash = TrashPaths(cache)
        self.one_mount_locks = OneMountLocks()
        self._meta = cache.meta
        self._attrs = cache.attrs
        self._dirs = cache.dirs
        self._handles = cache.handles
        self._clock = clock
        self._page_entries = page_entries
        self._prefetches = prefetch
        self._credit = PrefetchCredit(cache.dirs.huge, page_entries, clock)
        self._ahead = Lookahead()
        self._walks: dict[int, asyncio.Task[object]] = {}  # by directory
        cache.meta.events.reset.subscribe(lambda _: self._ahead.clear())
        self._entry_ttl_s = entry_ttl_s
        self._in_kernel: dict[int, KernelListing] = {}  # of open directories
        self._closed: Recent[int, KernelListing] = Recent(_IN_KERNEL_MAX)

    # directory handles

    def opendir(self, ino: int, caller: Caller) -> Opened:
        self.trash.note_open(ino, caller)
        fh = self._handles.open_dir(ino)
        if (owner := self._attrs.trash_owners.get(ino)) is not None:
            self._handles.dirs[fh].cred = cred_for_names(owner, caller)
            return Opened(fh)
        if self._cache.always_asks:
            self._dirs.drop(ino)
        if self._cache.always_asks or self._cache.kernel is None or not self._entry_ttl_s:
            return Opened(fh)
        listing = self._in_kernel.get(ino) or self._closed.get(ino)
        if listing is None or not self._attrs.fresh(ino, listing.tick):
            if ino in self._in_kernel:
                return Opened(fh)
            listing = KernelListing(self._attrs.tick)
        handle = self._handles.dirs[fh]
        handle.fills = self._in_kernel[ino] = listing
        handle.tick = self._attrs.tick
        listing.handles += 1
        return Opened(fh, self._may_keep(ino, listing), cache_listing=True)

    def _may_keep(self, ino: int, listing: KernelListing) -> bool:
        """Return whether the kernel may keep its cached listing.

        Comparing the version detects this mount's own changes. If an update of the access time is due, the kernel must send a
        READDIR.
        """
        attr, directory = self._attrs.get(ino), self._dirs.get(ino)
        if attr is None or directory is None or not directory.exact or (self._times.counts_listings and self._times.due(attr)):
            return False
        return attr.version == listing.version and self._clock() < listing.until_s

    def releasedir(self, ino: int, fh: int) -> None:
        handle = self._handles.dirs.pop(fh, None)
        if handle is not None and handle.window is not None:
            self._dirs.close_window(handle.window)
        if handle is not None and handle.fills is not None:
            handle.fills.handles -= 1
            if not handle.fills.handles:
                self._closed.put(ino, self._in_kernel.pop(ino))

    def readdir(
        self, ino: int, fh: int, cookie: int, *, plus: bool, flags: int = 0
    ) -> Sequence[DirItem] | Awaitable[Sequence[DirItem]]:
        handle = self._handles.dirs.get(fh)
        if handle is None:
            handle = self._handles.dirs[fh] = DirHandle(ino)
        handle.plus = plus
        position = ListingPosition.decode(cookie) if cookie else None
        if position is None:
            self._begin(handle, flags)
        elif handle.fills is not None and not self._attrs.fresh(ino, handle.tick):
            return self._drop_and_read(handle, position, plus)
        items = self._read(handle, position, plus)
        if isinstance(items, Awaitable):
            return self._answer_later(handle, position, items)
        return self._answer(handle, position, items)

    def _begin(self, handle: DirHandle, flags: int) -> None:
        """Begin a listing, after opendir(3) or rewinddir(3)."""
        handle.uncached = None
        if self._times.counts_listings and not flags & os.O_NOATIME:
            self._times.note_if_due(handle.ino)

    def _read(
        self, handle: DirHandle, position: ListingPosition | None, plus: bool
    ) -> Sequence[DirItem] | Awaitable[Sequence[DirItem]]:
        """Return some entries after a position, with their own cookies. They may go beyond the end of the listing."""
        if position is not None and position.after >= position.last:
            return ()
        cookie = 0 if position is None else position.after
        if handle.ino in self._attrs.trash_owners:
            return self._read_uncached(handle, cookie)
        directory = handle.window or self._dirs.at(handle.ino)
        directory.used = True
        if directory.exact and directory.covers(cookie):
            items, lacking = self._serve(handle, directory, cookie, plus)
            if lacking:
                return self._refetch_attrs(handle, cookie)
            if items or directory.cursor == END:
                return items
        return self._read_on(handle, cookie, plus)

    def _answer(
        self, handle: DirHandle, position: ListingPosition | None, items: Sequence[DirItem]
    ) -> Sequence[DirItem] | Awaitable[Sequence[DirItem]]:
        """Return those of `items` that belong to the reader's listing, with encoded positions as their cookies."""
        if position is None and handle.fills is not None and (attr := self._attrs.get(handle.ino)) is not None:
            handle.fills.version = attr.version
            handle.fills.until_s = self._clock() + self._entry_ttl_s
        _, last = position or ListingPosition.start(handle.next_cookie)
        start = ListingPosition(0, last).encode()
        listed = [DirItem(name, ino, kind, start + cookie, attr) for name, ino, kind, cookie, attr in items if cookie <= last]
        self.one_mount_locks.listed(listed)
        if handle.plus and self._cache.kernel is not None:
            self._cache.held.note_all(listed)
        if self.trash.found:
            listed = self.trash.for_listing(handle.ino, listed)
        if listed or handle.fills is None or self._may_complete(handle.ino, handle.fills):
            return listed
        return self._drop_and_end(handle)

    async def _answer_later(
        self, handle: DirHandle, position: ListingPosition | None, items: Awaitable[Sequence[DirItem]]
    ) -> Sequence[DirItem]:
        answer = self._answer(handle, position, await items)
        return await answer if isinstance(answer, Awaitable) else answer

    def _may_complete(self, ino: int, listing: KernelListing) -> bool:
        """Return whether the kernel may use its copy of a listing that has reached its end.

        A reader of an older listing looks for its position in that copy, and normally asks the mount when it does not find it.
        But if the copy ends exactly at the end of a page, Linux tells that reader that there are no more entries
        (fuse_readdir_cached). The size of the copy is known only if the directory is cached and unchanged.
        """
        attr, directory = self._attrs.get(ino), self._dirs.get(ino)
        if attr is None or attr.version != listing.version:
            return False
        if directory is None or not directory.exact or directory.cursor != END:
            return False
        return not _ends_with_full_page(self._dots(ino, 0) + directory.after(0, len(directory.names)))

    async def _drop_and_end(self, handle: DirHandle) -> Sequence[DirItem]:
        await self._drop_kernel_copy(handle.ino)
        return ()

    async def _drop_and_read(self, handle: DirHandle, position: ListingPosition, plus: bool) -> Sequence[DirItem]:
        """Drop the kernel's copy of a listing, and continue reading.

        No program has seen the outdated copy, because the kernel uses only complete listings.
        """
        handle.tick = self._attrs.tick
        # Drop this handle's old entries, or they could enter a kernel copy that another handle is filling.
        handle.uncached = None
        await self._drop_kernel_copy(handle.ino)
        if position.after >= position.last:
            return ()
        return await self._answer_later(handle, position, self._read_on(handle, position.after, plus))

    async def _drop_kernel_copy(self, ino: int) -> None:
        kernel = self._cache.kernel
        assert kernel is not None
        kernel.invalidate_inode(ino, data=True)
        if (cleared := kernel.cleared([ino])) is not None:
            await cleared

    async def _read_on(self, handle: DirHandle, cookie: int, plus: bool) -> Sequence[DirItem]:
        """Read pages until one has entries after `cookie`. A page that changed while it was being read is good enough for this
        reader, which started before the change."""
        strict = True
        while handle.uncached is None:
            directory = self._source(handle, cookie, strict)
            if directory.covers(cookie) and (directory.exact or not strict):
                items, _ = self._serve(handle, directory, cookie, plus)
                items = directory.with_withheld(items, cookie)
                if items or directory.cursor == END:
                    return items
            era, was_huge = directory.era, directory.huge
            await self.page(directory, raising=True)
            # The page was discarded, and the next one may be too. So bypass the cache.
            if era != directory.era and was_huge == directory.huge:
                break
            strict = False
        return await self._read_uncached(handle, cookie)

    async def _read_uncached(self, handle: DirHandle, cookie: int) -> Sequence[DirItem]:
        page = handle.uncached
        if page is None or not page.covers(cookie):
            after = 0 if cookie <= _DOTS_END else cookie
            if handle.cred is not None and handle.cred.uid and (drained := self._meta.drained()) is not None:
                await drained  # the journal may close an old place
            read = pb.ReadDir(ino=handle.ino, after=after, limit=self._page_entries, cred=handle.cred)
            response = await self._meta.read(pb.Request(readdir=read))
            while response.next_after and not (response.entries or response.eof):  # the trash hides the whole page
                read.after = response.next_after
                response = await self._meta.read(pb.Request(readdir=read))
            items = [DirItem(entry.name, entry.ino, entry.type, entry.cookie, None) for entry in response.entries]
            handle.uncached = page = UncachedPage(after, items, response.eof or not items, response.next_cookie)
        handle.next_cookie = page.next_cookie
        return self._dots(handle.ino, cookie) + page.items[bisect_right(page.items, cookie, key=lambda item: item.cookie) :]

    def _source(self, handle: DirHandle, cookie: int, strict: bool) -> CachedDirectory:
        """The listing in which the reader at `cookie` continues: the shared one, or a window of its own."""
        shared, window = self._dirs.at(handle.ino), handle.window
        if cookie <= _DOTS_END and not shared.huge:
            self._close_window(handle)
            if strict and not shared.exact:
                shared.relist()
            return shared
        source = shared if window is None and not shared.huge else window
        if source is not None and source.base <= cookie <= source.cursor and (source.exact or not strict):
            return source
        self._close_window(handle)
        handle.window = self._dirs.window(handle.ino, 0 if cookie <= _DOTS_END else cookie)
        return handle.window

    def _close_window(self, handle: DirHandle) -> None:
        if handle.window is not None:
            self._dirs.close_window(handle.window)
            handle.window = None

    async def _refetch_attrs(self, handle: DirHandle, cookie: int) -> Sequence[DirItem]:
        """Fetch missing attributes of known entries with one request, instead of one for each."""
        tick = self._attrs.tick
        response = await self._meta.read(page_request(handle.ino, cookie, self._page_entries))
        for entry in response.entries:
            if entry.attr:
                self._learn(entry.ino, entry.attr, tick)
        return await self._read_on(handle, cookie, True)  # the cached listing may be gone by now

    async def by_name(self, ino: int, start: bytes, limit: int) -> tuple[list[DirItem], bytes | None]:
        """Return a page of entries in name order (core/name_order.py), and the start of the next page or None.

        The page is not cached, and some entries may lack attributes.
        """
        response = await self._meta.read(pb.Request(readdir=pb.ReadDir(ino=ino, from_name=start, limit=limit, attrs=True)))
        items = []
        for entry in response.entries:
            attr = self._attrs.get(entry.ino) or (parse(entry.attr) if entry.attr else None)
            if attr is not None and (file := self._cache.files.get(entry.ino)) is not None:
                attr = file.listed(attr)
            items.append(DirItem(entry.name, entry.ino, entry.type, entry.cookie, attr))
        return items, None if response.eof else response.next_name

    # serving entries

    def _dots(self, ino: int, cookie: int) -> list[DirItem]:
        attr = self._attrs.get(ino)
        parent = parent_of(attr) if attr is not None and ino != self._cache.root else 0
        dots = [DirItem(b".", ino, DIRECTORY_TYPE, 1, None), DirItem(b"..", parent or ino, DIRECTORY_TYPE, 2, None)]
        return dots[cookie:]

    def _serve(self, handle: DirHandle, directory: CachedDirectory, cookie: int, plus: bool) -> tuple[Sequence[DirItem], bool]:
        """Return the cached entries after `cookie`, and whether too many of them lack attributes.

        The number of entries adapts to how many the driver used from the previous batch, because the driver discards the rest.
        """
        batch = handle.batch
        if cookie and cookie == handle.expected:
            batch = min(batch * 2, self._page_entries)
        elif batch > _BATCH_MIN:
            batch = max(_BATCH_MIN, batch * 3 // 4)
        handle.batch = batch
        handle.next_cookie = directory.next_cookie
        if directory is handle.window and len(directory.names) > 2 * self._page_entries:
            directory.begin_after(cookie)
        items = directory.after(cookie, batch)
        lacking = self._renew_attrs(items) if plus else 0
        if items:
            handle.expected = items[-1].cookie
            may_prefetch = self._prefetches and directory.cursor != END and directory.page is None
            if may_prefetch and directory.count_after(handle.expected) < self._page_entries // 2:
                self._start_page(directory)
        if cookie < _DOTS_END:
            items = self._dots(handle.ino, cookie) + items
        return items, lacking > _LACKING_MAX

    def _renew_attrs(self, items: list[DirItem]) -> int:
        """Update the entries with the currently cached attributes, which are nearly always the same. Returns the number of
        entries without attributes."""
        get = self._attrs.get
        files = self._cache.files
        lacking = 0
        for index, item in enumerate(items):
            ino = item.ino
            attr = get(ino)
            if attr is None:
                lacking += 1
            elif files and ino in files:
                attr = files[ino].listed(attr)
            if attr is not item.attr:
                items[index] = item._replace(attr=attr)
        return lacking

    # pages

    async def page(self, directory: CachedDirectory, *, raising: bool = False) -> None:
        """Fetch the next page of the listing, or join the request if one is in flight."""
        task = directory.page or self._start_page(directory)
        error = await asyncio.shield(task)
        if raising and error is not None:
            raise FsError(error.errno, error.detail)

    def _start_page(
        self, directory: CachedDirectory, *, first_chunks: bool = False, on_credit: int = 0
    ) -> asyncio.Task[FsError | None]:
        """Start to fetch the next page. `on_credit` is the size of a prefetched page, or 0 if a program has asked for it."""
        if on_credit and not directory.credit.spent and directory.credit.is_read and not directory.cursor:
            # Fetch the chunks with the first page. Otherwise the next reads would fetch that page again to get them.
            first_chunks = self._has_capacity
        fetch = self._fetch(directory, first_chunks or self._wants_chunks(directory), on_credit)
        directory.page = task = asyncio.get_running_loop().create_task(fetch)
        return task

    async def _fetch(self, directory: CachedDirectory, first_chunks: bool, on_credit: int) -> FsError | None:
        tick = self._attrs.tick
        marks_tick = directory.ask()
        era = directory.era
        try:
            response = await self._read_page(directory, directory.cursor, first_chunks, on_credit)
            if response.attr:
                self._cache.learn(response.attr, tick)
            # Skip the page if an invalidation of all names has overtaken it. Otherwise the cursor would advance past entries
            # that were never added.
            if era == directory.era and not directory.marks.hits_all(marks_tick):
                if on_credit:
                    directory.prefetched.update([entry.name for entry in response.entries])
                self._add_page(directory, response, tick, marks_tick)
        except FsError as error:
            return error
        except ValueError as error:  # malformed attributes
            return FsError(errno.EIO, f"the metadata service sent a listing that cannot be read: {error}")
        finally:
            directory.page = None
            directory.answered()
        return None

    async def _read_page(self, directory: CachedDirectory, after: int, first_chunks: bool, on_credit: int) -> pb.Response:
        request = page_request(directory.ino, after, on_credit or self._page_entries, first_chunks=first_chunks)
        self._credit.spend(directory.credit, on_credit)  # in advance, because other pages may start meanwhile
        response = await self._meta.read(request)
        if on_credit:
            self._credit.spend(directory.credit, len(response.entries) - on_credit)
        if first_chunks:
            self._credit.spend_chunks(len(response.entries))
            self._ahead.add(directory.ino, response, self._cache.opens.get)
        return response

    def _add_page(self, directory: CachedDirectory, response: pb.Response, tick: int, marks_tick: int) -> None:
        """Add a page to the listing. The loop runs for every entry of every listing, so it avoids unnecessary calls."""
        entries = response.entries
        last_cookie = 0
        is_unchanged = marks_tick == directory.marks.tick
        is_overtaken = directory.marks.hit
        set_entry = directory.set
        for entry in entries:
            name, ino, last_cookie, raw = entry.name, entry.ino, entry.cookie, entry.attr
            attr = self._learn(ino, raw, tick) if raw else None
            if entry.xattr_names and attr is not None and attr.raw == raw and self._attrs.fresh(ino, tick):
                self._cache.xattrs.note_names(attr, entry.xattr_names)
            if is_unchanged or not is_overtaken(name, marks_tick):
                set_entry(DirItem(name, ino, entry.type, last_cookie, attr))
            else:
                directory.withhold(DirItem(name, ino, entry.type, last_cookie, None))
        directory.note_cookies(response.next_cookie)
        directory.page_done(last_cookie, response.eof or not entries)
        self._dirs.grown(directory, len(entries))

    def _learn(self, ino: int, raw: bytes, tick: int) -> Attr | None:
        if self._cache.held.has_lost and self._cache.held.is_taken(Attr(raw)):
            return None
        attr = self._attrs.put(ino, Attr(raw), tick)
        files = self._cache.files
        if files and ino in files:
            return self._cache.refresh(files[ino], attr, tick)
        return attr

    # prefetch

    def hit(self, directory: CachedDirectory, name: bytes) -> None:
        """Count the first lookup of a prefetched name, and continue prefetching with the credit that it earns."""
        directory.prefetched.remove(name)
        self._credit.earn(directory.credit, is_hit=True)
        if directory.cursor != END:
            self._start_prefetch(directory)

    def missed(self, directory: CachedDirectory, name: bytes) -> None:
        """Count a lookup that missed the cache. After several misses, start to prefetch the directory."""
        self._credit.earn(directory.credit, is_hit=False)
        needed = max(MISSES, len(directory.names) // 10 if directory.complete else 0)
        if directory.complete and name not in directory.names:
            if name not in directory.doubt or len(directory.doubt) < max(needed, _BATCH_MIN):
                return  # only a few names are in doubt, so listing the whole directory again is not worthwhile
            needed = MISSES
        now = self._clock()
        if now - directory.missed_at_s > MISSES_WITHIN_S:
            directory.misses = 0
            directory.missed_at_s = now
        directory.misses += 1
        if directory.misses >= needed or self._wants_chunks(directory):
            self._start_prefetch(directory)

    def _next_page(self, directory: CachedDirectory) -> int:
        """Return the size of the next page to prefetch for lookups, or 0.

        The page is postponed while lookups still find prefetched names. Programs may start to read files meanwhile, and the
        page can then include the files' first chunks.
        """
        is_ahead = len(directory.prefetched) > self._page_entries // 4 and directory.credit.misses <= UNPAID_MISSES
        return 0 if is_ahead else self._credit.next_page(directory.credit)

    def _start_prefetch(self, directory: CachedDirectory) -> None:
        if not self._prefetches or directory.filling or directory.huge or not self._next_page(directory):
            return
        if not any(self._meta.events.is_rotating.ask(directory.ino)):
            directory.filling = True
            self._cache.run_in_background(self._prefetch(directory), "reading a directory ahead")
            if directory.page is None and directory.cursor != END:  # at once, so that the next lookup can wait for it
                self._start_page(directory, on_credit=self._credit.next_page(directory.credit))

    async def _prefetch(self, directory: CachedDirectory) -> None:
        try:
            if directory.page is None and directory.cursor == END:
                directory.relist()
            while directory.cursor != END and not directory.huge and (size := self._next_page(directory)):
                old_cursor = directory.cursor
                if directory.page is None:
                    self._start_page(directory, on_credit=size)
                await self.page(directory, raising=True)
                if directory.cursor == old_cursor:
                    return
        except FsError:
            return  # the next listing will report the error
        finally:
            directory.filling = False
            directory.misses = 0

    def extend_lookup(self, directory: CachedDirectory, lookup: pb.Lookup) -> None:
        """Make a lookup also request the first chunk and the cookie, if `looked_up` can use them."""
        if self._prefetches and not self._cache.always_asks:
            lookup.first_chunk = (self._credit.pays_for_chunks or directory.credit.waits_for_credit) and self._uses_chunks
            # A program that has the directory open may be `ls -l`, whose cached listing another mount's changes have ended.
            lookup.cookie = self._credit.has_failed(directory.credit) or directory.ino in self._in_kernel

    def looked_up(self, directory: CachedDirectory, ino: int, response: pb.Response) -> None:
        """Cache the chunk in a lookup's answer, and prefetch the next entries if the program follows the listing's order."""
        if response.first_chunk:
            self._credit.spend_chunks(1)
            self._ahead.add_looked_up(ino, response)
        if response.cookie and not directory.filling and (size := self._credit.page_after(directory.credit, response.cookie)):
            directory.filling = True
            self._cache.start_now(self._follow(directory, response.cookie, size), "reading a directory ahead")

    async def _follow(self, directory: CachedDirectory, after: int, size: int) -> None:
        """Cache a page's entries as if they had been looked up. They are not part of the listing."""
        tick = self._attrs.tick
        marks_tick = directory.ask()
        try:
            entries = (await self._meta.read(page_request(directory.ino, after, size))).entries
            for entry in entries:
                if entry.attr and not directory.marks.hit(entry.name, marks_tick):
                    directory.set(DirItem(entry.name, entry.ino, entry.type, 0, self._learn(entry.ino, entry.attr, tick)))
                    directory.prefetched.add(entry.name)
            self._dirs.grown(directory, len(entries))
            if entries and directory.names:  # `names` is empty if the directory has become too large to cache
                directory.credit.position = entries[-1].cookie
        except FsError:
            directory.credit.misses = 0  # the grant may allow only lookups here, so do not retry after every miss
        finally:
            directory.filling = False
            directory.answered()

    # lookahead

    def first_read(self, attr: Attr, *, is_requested: bool = False) -> ChunkMap | None:
        """Record the first read of a file, and return the map of its first chunk if that was prefetched.

        `attr` are the file's current attributes. A returned map also proves that the file had a name outside the trash.
        `is_requested` is true for a warm-up.
        """
        if not (self._prefetches or is_requested):
            return None
        chunk, is_hit = self._ahead.take(attr)
        if not is_hit and self._credit.has_paused:
            self._ahead.clear()
        self._credit.earn_chunks(is_hit=is_hit)
        if parent := parent_of(attr):
            directory = self._dirs.at(parent)
            directory.credit.is_read = True
            self._credit.earn(directory.credit, is_hit=is_hit)
            self._maybe_start_walk(directory)
        return _map_of(chunk)

    def look_ahead(self, directory: CachedDirectory) -> None:
        """After a lookup has missed, fetch the directory's next page if the lookahead needs it. That page may have the name."""
        is_wanted = self._prefetches and directory.page is None and not directory.huge and self._wants_chunks(directory)
        if is_wanted and (size := self._credit.next_page(directory.credit)):
            self._start_page(directory, on_credit=size)

    def _maybe_start_walk(self, directory: CachedDirectory) -> None:
        ino = directory.ino
        if ino not in self._walks and len(self._walks) < _WALKS_MAX and self._looks_ahead:
            progress = self._ahead.progress(ino)
            if (progress.cursor != END and self._credit.next_page(directory.credit)) or progress.subdirectories:
                self._start_walk(ino, self._walk(ino))

    def known_map(self, ino: int) -> ChunkMap | None:
        """The map of a file's first chunk, if it is cached."""
        if (entry := self._cache.opens.get(ino)) is not None:
            return entry.first
        attr = self._attrs.get(ino)
        return None if attr is None else _map_of(self._ahead.peek(attr))

    async def with_maps(self, ino: int) -> list[DirItem] | None:
        """Prefetch a directory's chunk maps for `known_map`, while there is room. Return its entries, if all are cached."""
        while ino in self._walks:
            await asyncio.wait([self._walks[ino]])
        await asyncio.wait([self._start_walk(ino, self._fetch_chunks(ino, is_requested=True))])
        return await self.cached_entries(ino)

    async def cached_entries(self, ino: int) -> list[DirItem] | None:
        """Wait for a running lookahead of the directory, and return its entries if all are cached."""
        if ino in self._walks:
            await asyncio.wait([self._walks[ino]])
        directory = self._dirs.get(ino)
        return list(directory.names.values()) if directory is not None and directory.complete else None

    @property
    def _has_capacity(self) -> bool:
        return self._ahead.has_capacity and self._uses_chunks

    @property
    def _uses_chunks(self) -> bool:
        return self._meta.attachment.cached_opens and not self._cache.always_asks

    @property
    def _looks_ahead(self) -> bool:
        return self._credit.pays_for_chunks and self._has_capacity

    def _wants_chunks(self, directory: CachedDirectory) -> bool:
        """Return whether the listing's next page should include first chunks, because the lookahead needs the same page."""
        return self._looks_ahead and self._ahead.progress(directory.ino).cursor == directory.cursor != END

    def _start_walk(self, ino: int, walk: Awaitable[None]) -> asyncio.Task[object]:
        task = self._walks[ino] = self._cache.run_in_background(walk, "reading the files of a directory ahead")
        task.add_done_callback(lambda _: self._walks.pop(ino))
        return task

    async def _walk(self, ino: int) -> None:
        """Fetch the rest of a directory, and then the first page of each subdirectory."""
        await self._fetch_chunks(ino)
        waiting = self._ahead.progress(ino).subdirectories
        while waiting and self._looks_ahead:
            child = waiting.pop(0)
            # Skip a subdirectory whose attributes are no longer cached. It may be leased to another mount by now, and listing
            # it would recall that lease.
            if not self._ahead.progress(child).cursor and self._attrs.get(child) is not None:
                await self._fetch_chunks(child, 1)

    async def _fetch_chunks(self, ino: int, pages: int = _WALK_PAGES_MAX, *, is_requested: bool = False) -> None:
        """Read pages with the files' first chunks.

        A page that begins at the cursor of the cached listing also extends that listing. With `is_requested`, the caller needs
        all pages, so they cost no prefetch credit.
        """
        try:
            for _ in range(pages):
                after = self._ahead.progress(ino).cursor
                if after == END or not (self._has_capacity if is_requested else self._looks_ahead):
                    return
                directory = self._dirs.at(ino)
                on_credit = 0 if is_requested else self._credit.next_page(directory.credit)
                if not (is_requested or on_credit or directory.page):
                    return
                if directory.page is None and directory.cursor == after:
                    self._start_page(directory, first_chunks=True, on_credit=on_credit)
                if directory.page is not None:
                    await self.page(directory, raising=True)
                    continue
                tick = self._attrs.tick
                for entry in (await self._read_page(directory, after, True, on_credit)).entries:
                    if entry.first_chunk:
                        self._learn(entry.ino, entry.attr, tick)
        except FsError:
            self._ahead.progress(ino).cursor = END  # give up; opening each file will report the error
