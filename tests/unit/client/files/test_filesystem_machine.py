"""A mount's caches are correct after any interleaving of local calls, remote changes, replies and resets."""

from __future__ import annotations

import asyncio
import contextlib
import os

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keelfs.base.errors import FsError
from keelfs.client.files.access_times import NOATIME
from keelfs.client.operations import AttrChanges
from keelfs.protos import meta_pb2 as pb
from tests.kit.budget import Budget
from tests.kit.client.kernel_calls import answer, cookies, walk
from tests.kit.client.local_meta import ROOT, LocalMeta
from tests.kit.client.local_mount import USER, mount

NAMES = [b"a", b"b", b"c", b"d", b"e", b"f"]
name = st.sampled_from(NAMES)
DIRS = 2

step = st.one_of(
    st.tuples(
        st.sampled_from(["lookup", "create", "mkdir", "unlink", "rmdir", "chmod", "getattr"]), st.integers(0, DIRS), name
    ),
    st.tuples(st.sampled_from(["rename", "link"]), st.integers(0, DIRS), name, st.integers(0, DIRS), name),
    st.tuples(st.just("list"), st.integers(0, DIRS)),
    st.tuples(st.sampled_from(["their create", "their unlink", "their chmod"]), st.integers(0, DIRS), name),
    st.tuples(st.just("their rename"), st.integers(0, DIRS), name, st.integers(0, DIRS), name),
    st.tuples(st.just("answer"), st.integers(0, 5)),
    st.tuples(st.just("turn")),
    st.tuples(st.just("reset")),
)


class Run:
    def __init__(self, huge: int, leases: bool) -> None:
        self.meta = LocalMeta(leases=leases)
        self.fs = mount(self.meta, page_entries=3, huge_directory=huge, atime=NOATIME)
        self.calls: list[asyncio.Task] = []
        self.busy: set[tuple[int, bytes]] = set()

    def dir(self, number: int) -> int:
        return ROOT if not number else ROOT + number

    async def prepare(self) -> None:
        for number in range(1, DIRS + 1):
            directory = await self.fs.names.mkdir(ROOT, b"dir%d" % number, 0o755, 0, USER)
            assert directory.ino == ROOT + number
        self.meta.populate(ROOT, NAMES[:4])
        if len(self.meta.router.state.directories):
            for entry_name in NAMES[1:5]:
                await self.create(ROOT + 1, entry_name)
        else:
            self.meta.populate(ROOT + 1, NAMES[1:5])
            self.meta.reset("lost")
        self.meta.holding = True

    def start(self, coroutine, *places: tuple[int, bytes]) -> None:
        """Start a local call that changes the names in `places`.

        The kernel locks the directory, so it allows only one change of a name at a time.
        """
        self.busy |= set(places)

        async def run() -> None:
            try:
                await answer(coroutine())
            except FsError:
                pass
            finally:
                self.busy -= set(places)

        self.calls.append(asyncio.ensure_future(run()))

    def ino_of(self, parent: int, name: bytes) -> int:
        entry = self.meta.entries(parent).get(name)
        return entry[0] if entry else 10**9

    def do(self, action: str, *args) -> None:
        places = [(self.dir(args[i]), args[i + 1]) for i in range(0, len(args) - 1, 2)]
        if places and not action.startswith(("their", "lookup", "getattr")) and self.busy & set(places):
            return
        if action.startswith("their"):
            self.do_remote(action, places)
        elif action == "answer":
            if self.meta.held:
                self.meta.deliver(args[0] % len(self.meta.held))
        elif action == "reset":
            self.meta.reset("lost")
        elif action == "list":
            self.start(lambda: walk(self.fs, self.dir(args[0]), take=2))
        elif action != "turn":
            self.do_local(action, places)

    def do_local(self, action: str, places: list[tuple[int, bytes]]) -> None:
        fs, (parent, entry_name) = self.fs, places[0]
        ino = self.ino_of(parent, entry_name)
        if action == "lookup":
            self.start(lambda: fs.names.lookup(parent, entry_name, USER))
        elif action == "getattr":
            self.start(lambda: fs.attributes.getattr(ino, None))
        elif action == "chmod":
            self.start(
                lambda: fs.attributes.setattr(
                    ino, AttrChanges(1, self.meta.store.index_applied & 0o777, 0, 0, 0, 0, 0, 0), None, USER
                )
            )
        elif action == "create":
            self.start(lambda: self.create(parent, entry_name), *places)
        elif action == "mkdir":
            self.start(lambda: fs.names.mkdir(parent, entry_name, 0o755, 0, USER), *places)
        elif action == "link":
            self.start(lambda: fs.names.link(ino, *places[1], USER), places[1])
        elif action == "rename":
            if ino != self.ino_of(*places[1]):
                self.start(lambda: fs.names.rename(*places[0], *places[1], 0, USER), *places)
        else:
            self.start(lambda: getattr(fs.names, action)(parent, entry_name, USER), *places)

    async def create(self, parent: int, entry_name: bytes) -> None:
        attr, opened = await self.fs.io.create(parent, entry_name, 0o644, 0, os.O_RDWR, USER._replace(uid=0))
        self.fs.locks.release(attr.ino, opened.fh)

    def do_remote(self, action: str, places: list[tuple[int, bytes]]) -> None:
        (parent, entry_name) = places[0]
        ino = self.ino_of(parent, entry_name)
        requests = {
            "their create": {"create": pb.Create(parent=parent, name=entry_name, mode=0o644, exclusive=True)},
            "their unlink": {"unlink": pb.Unlink(parent=parent, name=entry_name)},
            "their chmod": {"setattr": pb.SetAttr(ino=ino, valid=1, mode=self.meta.store.index_applied & 0o777)},
            "their rename": {"rename": pb.Rename(parent=parent, name=entry_name, parent2=places[-1][0], name2=places[-1][1])},
        }
        if action == "their rename" and ino == self.ino_of(*places[1]):
            return
        self.meta.router.journal.batcher.seal()  # a recall would wait for the batch to be sent
        with contextlib.suppress(FsError):
            self.meta.foreign(**requests[action])

    async def finish(self) -> None:
        self.meta.holding = False
        self.meta.deliver()
        while self.calls:
            await self.calls.pop()
        self.meta.router.journal.batcher.seal()  # as its timer would
        await self.fs.cache.settled()

    async def check(self) -> None:
        """Compare the mount's lookups, listings and attributes, cached or not, with the server's state."""
        fs, meta = self.fs, self.meta
        for parent in range(ROOT, ROOT + DIRS + 1):
            truth = meta.entries(parent)
            for entry_name in NAMES:
                attr = await answer(fs.names.lookup(parent, entry_name, USER))
                assert (attr and attr.ino) == (truth[entry_name][0] if entry_name in truth else None), (parent, entry_name)
                if attr is not None:
                    assert without_versions(attr.raw) == without_versions(meta.attr(attr.ino))
            listed = await walk(fs, parent, take=2)
            assert [item.name for item in listed[2:]] == sorted(truth, key=lambda entry_name: truth[entry_name][1])
            assert cookies(listed[2:]) == sorted(cookie for _, cookie in truth.values())
            for item in listed[2:]:
                assert item.attr is None or without_versions(item.attr.raw) == without_versions(meta.attr(item.ino))
            assert without_versions((await answer(fs.attributes.getattr(parent, None))).raw) == without_versions(
                meta.attr(parent)
            )
        assert not meta.holds


def without_versions(raw: bytes) -> bytes:
    """Attributes without the versions, which differ in leased directories."""
    return raw[:104] + raw[120:]


@pytest.mark.full
@pytest.mark.hypothesis
@pytest.mark.parametrize("leases", [False, True])
@pytest.mark.parametrize("huge", [10**6, 3])
@pytest.mark.budget(full_s=12)
def test_caches_match_the_server_after_any_interleaving(huge: int, leases: bool, budget: Budget) -> None:
    async def run(steps: list[tuple]) -> None:
        scenario = Run(huge, leases)
        await scenario.prepare()
        for action in steps:
            scenario.do(*action)
            for _ in range(4):
                await asyncio.sleep(0)
        await scenario.finish()
        await scenario.check()

    @given(steps=st.lists(step, max_size=40))
    @settings(max_examples=30)
    def holds(steps: list[tuple]) -> None:
        asyncio.run(run(steps))

    budget.run_property(holds)
