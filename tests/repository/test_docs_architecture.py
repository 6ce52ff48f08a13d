"""docs/ARCHITECTURE.md stays true: every function that a document names exists, and one create() really goes that way."""

from __future__ import annotations

import ast
import asyncio
import functools
import os
import re
import socket
import struct
import sys
import threading
import tomllib
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

from keelfs.client.blocks.settings import DataSettings
from keelfs.client.data.data_path import StoreDataPath
from keelfs.client.filesystem import FileSystem
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.session.slice_service import MetaSliceService
from keelfs.client.volume_url import VolumeUrl
from keelfs.fuseclient.kernel import protocol as p
from keelfs.fuseclient.kernel.loop import KernelDriver
from keelfs.objects.stores import open_store
from tests.kit.servers.stream_peer import serving

ROOT = Path(__file__).resolve().parents[2]
ONE_CREATE = ROOT / "docs" / "internals" / "one-create.md"
DOCUMENTS = sorted([ROOT / "README.md", *(ROOT / "docs").rglob("*.md")])
_REFERENCE = re.compile(r"`((?:[\w.-]+/)*[\w-]+\.py):([A-Za-z_][\w.]*)`")
_FILE = re.compile(r"`((?:\.?[\w.-]+/)+[\w.-]+\.(?:py|proto|c|md|txt))`")
_TESTS = re.compile(r"[` ](tests/[\w./*-]*[\w*])")  # also folders and patterns, and in commands
_STEP = re.compile(r"^(\d+)\. `([\w/]+\.py):([\w.]+)`", re.MULTILINE)


@functools.cache
def names_in(path: Path) -> set[str]:
    """Every class and function of a file, by its dotted name."""
    found: set[str] = set()

    def walk(body: ast.AST, prefix: str) -> None:
        for node in ast.iter_child_nodes(body):
            if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
                found.add(prefix + node.name)
                walk(node, f"{prefix}{node.name}.")
            elif not isinstance(node, ast.expr):
                walk(node, prefix)

    walk(ast.parse(path.read_text()), "")
    return found


def test_what_the_documents_name_is_there() -> None:
    missing = []
    for document in DOCUMENTS:
        text, where = document.read_text(), document.relative_to(ROOT)
        missing += [f"{where}: {file}:{name}" for file, name in _REFERENCE.findall(text) if not exists(file, name)]
        missing += [f"{where}: {file}" for file in _FILE.findall(text) if not (ROOT / file).exists()]
        missing += [f"{where}: {path}" for path in _TESTS.findall(text) if not any(ROOT.glob(path))]
    assert not missing, "\n".join(missing)


def exists(file: str, name: str) -> bool:
    path = ROOT / file
    return path.is_file() and name in names_in(path)


def test_the_journey_has_no_gap() -> None:
    assert [number for number, _, _ in steps()] == list(range(1, len(steps()) + 1))
    assert len(steps()) > 30


def steps() -> list[tuple[int, str, str]]:
    return [(int(number), file, name) for number, file, name in _STEP.findall(ONE_CREATE.read_text())]


class Recorder:
    """Which functions of ours are entered, in order, in all threads, while `on` is set."""

    def __init__(self) -> None:
        self.on = False
        self.calls: list[tuple[str, str]] = []

    def __call__(self, frame: FrameType, event: str, _arg: Any) -> None:
        if self.on and event == "call" and frame.f_code.co_filename.startswith(f"{ROOT}{os.sep}"):
            file = os.path.relpath(os.path.realpath(frame.f_code.co_filename), ROOT)  # keelfs/raft is a link to raft/
            self.calls.append((file, frame.f_code.co_qualname.replace(".<locals>", "")))


class Kernel:
    """The kernel's end of /dev/fuse: a socket that keeps messages apart."""

    def __init__(self) -> None:
        self.theirs, self.ours = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.ours.setblocking(False)
        self._unique = 0

    async def ask(self, opcode: p.Opcode, body: bytes) -> tuple[int, bytes]:
        """Errno and body of the reply."""
        self._unique += 1
        length = p.IN_HEADER_BYTES + len(body)
        header = p.IN_HEADER.pack(length, opcode, self._unique, p.ROOT_ID, 0, 0, os.getpid(), 0)
        loop = asyncio.get_running_loop()
        await loop.sock_sendall(self.ours, header + body)
        reply = await asyncio.wait_for(loop.sock_recv(self.ours, 1 << 16), 20)
        length, error, unique = p.OUT_HEADER.unpack_from(reply)
        assert (length, unique) == (len(reply), self._unique)
        return -error, reply[p.OUT_HEADER_BYTES :]


@pytest.fixture
def recorder() -> Any:
    found = Recorder()
    threading.setprofile(found)
    yield found
    threading.setprofile(None)


async def traced_create(home: Path, recorder: Recorder) -> tuple[int, bytes]:
    """One create on a server, a log, a client and a driver in this process; only its own calls are recorded."""
    async with serving(home / "meta", volume=False) as server:
        await server.make_volume("data", store=f"file://{home / 'objects'}")
        meta = await MetaClient.connect(VolumeUrl.parse(f"keel://{server.listen}/data"), "test")
        store = open_store(f"file://{home / 'objects'}")
        files = FileSystem(meta, StoreDataPath(store, MetaSliceService(meta), DataSettings("data")))
        kernel = Kernel()
        driver = KernelDriver(kernel.theirs.fileno(), files)
        driving = asyncio.create_task(driver.serve())
        flags = int(p.InitFlag.DONT_MASK | p.InitFlag.BIG_WRITES)
        await kernel.ask(p.Opcode.INIT, p.INIT_IN.pack(7, 40, 0, flags) + bytes(48))
        body = p.CREATE_IN.pack(os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o100644, 0o022, 0) + b"f\0"
        recorder.on = True
        sys.setprofile(recorder)
        answer = await kernel.ask(p.Opcode.CREATE, body)
        sys.setprofile(None)
        recorder.on = False
        kernel.ours.close()
        await driving
        kernel.theirs.close()
        await files.close()
        await meta.close()
        store.close()
    return answer


async def test_one_create_goes_the_way_that_is_written(tmp_path: Path, recorder: Recorder) -> None:
    code, body = await traced_create(tmp_path, recorder)
    assert code == 0
    (ino,) = struct.unpack_from("<Q", body)
    assert ino > 1
    position = 0
    for number, file, name in steps():
        try:
            position = recorder.calls.index((file, name), position) + 1
        except ValueError:
            pytest.fail(explain(number, file, name, recorder.calls[:position], recorder.calls))


def explain(number: int, file: str, name: str, before: list[tuple[str, str]], calls: list[tuple[str, str]]) -> str:
    how: Callable[[tuple[str, str]], str] = ":".join
    where = "it was called before the last step" if (file, name) in before else "it was not called at all"
    return f"step {number}, {file}:{name}: {where}. All calls in order:\n" + "\n".join(map(how, calls))


_LINK = re.compile(r"\]\((?!https?://)([^)#\s]*)(#[^)\s]*)?\)")


def test_links_lead_somewhere() -> None:
    broken = [
        f"{document.relative_to(ROOT)}: {target}{anchor}"
        for document in DOCUMENTS
        for target, anchor in _LINK.findall(document.read_text())
        if not has_place(document.parent / target if target else document, anchor)
    ]
    assert not broken, "\n".join(broken)


def has_place(path: Path, anchor: str) -> bool:
    if not anchor or not path.exists():
        return path.exists()
    return anchor[1:] in map(anchor_of, re.findall(r"^#+ (.*)$", path.read_text(), re.MULTILINE))


def anchor_of(heading: str) -> str:
    """As GitHub and most others make it."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def test_the_index_of_decisions_is_complete() -> None:
    folder = ROOT / "docs/internals/decisions"
    written = re.findall(r"^\| \[(\d{4})\]\(([^)]+)\) \| (.*) \|$", (folder / "README.md").read_text(), re.MULTILINE)
    there = []
    for path in sorted(folder.glob("0*.md")):
        number, title = path.read_text().splitlines()[0].removeprefix("# ").split(": ", 1)
        there.append((number, path.name, title))
        assert path.name.startswith(f"{number}-")
    assert written == there


def test_the_picture_of_the_layers_is_the_linters_contract() -> None:
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    [layers] = [contract["layers"] for contract in contracts if contract.get("containers") == ["keelfs"]]
    picture = (ROOT / "docs/ARCHITECTURE.md").read_text().partition("## Layers")[2].split("```")[1]
    assert [row.strip().partition("  ")[0] for row in picture.splitlines()[1:]] == layers
