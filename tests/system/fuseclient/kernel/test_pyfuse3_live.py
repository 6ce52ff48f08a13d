"""The pyfuse3 adapter: the basics on a real mount. It serves from a process of its own, since pyfuse3's session is global."""

from __future__ import annotations

import json
import os
import signal
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.kit.waiting import wait_for

SERVER = """
import asyncio, json, signal, sys
sys.path.insert(0, sys.argv[2])
from tests.kit.client.toy_filesystem import ToyFilesystem
from keelfs.base.errors import ClientError
from keelfs.fuseclient.pyfuse3_driver import Pyfuse3Driver

async def main():
    toy = ToyFilesystem(ttl_s=60)
    driver = Pyfuse3Driver(sys.argv[1], toy)
    loop = asyncio.get_running_loop()
    def tell():
        toy.nodes[toy.root].entries[b"appeared"] = toy.nodes[toy.root].entries.pop(b"hidden")
        toy.kernel.invalidate_entry(toy.root, b"appeared")
    loop.add_signal_handler(signal.SIGUSR1, tell)
    loop.add_signal_handler(signal.SIGTERM, lambda: asyncio.ensure_future(driver.stop()))
    serving = asyncio.ensure_future(driver.serve())
    await driver.ready.wait()
    print("ready", flush=True)
    await serving
    print(json.dumps({**driver.stats(), "open": toy.open_files}), flush=True)

try:
    if sys.argv[3] == "uvloop":
        import uvloop
        uvloop.run(main())
    else:
        asyncio.run(main())
except ClientError as error:
    print("ClientError:", error)
"""
ROOT = Path(__file__).parents[4]


class Served:
    def __init__(self, path: Path, loop: str) -> None:
        self.path = path
        arguments = [sys.executable, "-c", SERVER, str(path), str(ROOT), loop]
        self.process = subprocess.Popen(arguments, stdout=subprocess.PIPE, text=True)
        assert self.process.stdout is not None
        self.out = self.process.stdout
        self.first_line = self.out.readline().strip()

    def wait_for_counters(self) -> dict[str, int]:
        """Wait for the server to exit, and return the counters that it printed."""
        output, _ = self.process.communicate(timeout=60)
        return dict(json.loads(output)) if output else {}


@pytest.fixture
def served(tmp_path: Path) -> Iterator[Served]:
    pytest.importorskip("pyfuse3")
    path = tmp_path / "mnt"
    path.mkdir()
    server = Served(path, "asyncio")
    try:
        assert server.first_line == "ready"
        yield server
    finally:
        if server.process.poll() is None:
            server.process.kill()
            subprocess.run(["umount", "-l", path], check=False, capture_output=True)
            server.process.communicate()


@pytest.mark.needs("fuse")
def test_basic_file_operations_work_through_pyfuse3(served: Served) -> None:
    base = served.path
    (base / "d").mkdir(mode=0o750)
    file = base / "d" / "file"
    data = os.urandom(300_000)
    file.write_bytes(data)
    assert file.read_bytes() == data
    assert file.stat().st_size == len(data)
    os.symlink("d/file", base / "link")
    assert (base / "link").read_bytes() == data
    os.link(file, base / "hard")
    assert file.stat().st_nlink == 2
    os.rename(file, base / "moved")
    os.unlink(base / "hard")
    assert sorted(os.listdir(base)) == ["d", "link", "moved"]
    os.truncate(base / "moved", 5)
    os.chmod(base / "moved", 0o640)
    os.utime(base / "moved", ns=(1, 12_345_678_901))
    status = (base / "moved").stat()
    assert (status.st_size, stat.S_IMODE(status.st_mode), status.st_mtime_ns) == (5, 0o640, 12_345_678_901)
    os.setxattr(base / "moved", "user.a", b"v")
    assert os.listxattr(base / "moved") == ["user.a"]
    assert os.getxattr(base / "moved", "user.a") == b"v"
    os.rmdir(base / "d")
    with pytest.raises(FileNotFoundError):
        (base / "none").stat()
    with pytest.raises(OSError, match="Input/output error"):
        (base / "boom").stat()
    for k in range(600):
        (base / f"n{k}").touch()
    assert len(os.listdir(base)) == 602
    assert os.statvfs(base).f_blocks == 1000
    served.process.send_signal(signal.SIGTERM)
    counts = served.wait_for_counters()
    assert served.process.returncode == 0
    assert not os.path.ismount(base)
    assert counts["create"] == 601
    assert (counts["nodes"], counts["open"]) == (0, 0)


@pytest.mark.needs("fuse")
def test_the_pyfuse3_driver_delivers_entry_invalidations(served: Served) -> None:
    (served.path / "hidden").write_bytes(b"x")
    assert not (served.path / "appeared").exists()
    served.process.send_signal(signal.SIGUSR1)
    wait_for(lambda: (served.path / "appeared").exists(), "the name was invalidated")


@pytest.mark.full
@pytest.mark.needs("fuse")
@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_an_external_unmount_stops_the_pyfuse3_driver(tmp_path: Path, loop: str) -> None:
    pytest.importorskip("pyfuse3")
    served = Served(tmp_path, loop)
    assert served.first_line == "ready"
    (tmp_path / "file").touch()
    subprocess.run(["umount", tmp_path], check=True)
    assert served.wait_for_counters()["nodes"] == 0
    assert served.process.returncode == 0


@pytest.mark.full
@pytest.mark.needs("fuse")
def test_a_bad_mountpoint_is_refused_before_libfuse_sees_it(tmp_path: Path) -> None:
    pytest.importorskip("pyfuse3")
    (tmp_path / "file").touch()
    served = Served(tmp_path / "file", "asyncio")
    assert "is not a directory" in served.first_line
    served.process.communicate()


@pytest.mark.full
def test_without_pyfuse3_the_error_says_what_to_install() -> None:
    program = (
        "import sys; sys.modules['pyfuse3'] = None\n"
        "from keelfs.base.errors import ClientError\n"
        "try: import keelfs.fuseclient.pyfuse3_driver\n"
        "except ClientError as error: print(error)\n"
    )
    process = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, cwd=ROOT)
    assert "install '.[pyfuse3]'" in process.stdout
