"""fsspec's caching wrappers over keel://."""

from __future__ import annotations

import errno
import os
import pickle
import random
import tempfile

import fsspec
import pytest

from keelfs.api.file_handle import FileHandle
from keelfs.base.errors import FsError
from keelfs.fsspec.filesystem import KeelFileSystem

# blockcache maps its local file, and leaves the file object to the garbage collector.
pytestmark = pytest.mark.filterwarnings("ignore:unclosed file <_io.BufferedRandom:ResourceWarning")
DATA = random.Random(0).randbytes(4000)
WRAPPERS = pytest.mark.parametrize("wrapper", ["simplecache", "filecache", "blockcache", "cached"])


@pytest.fixture(scope="module", autouse=True)
def _disconnected(cluster):
    yield
    fsspec.filesystem("keel").disconnect()


@pytest.fixture
def top(cluster, here):
    (here / "file").write_bytes(DATA)
    return f"keel://{cluster.address}/test/{here.name}"


def wrapped(wrapper, tmp_path, **options):
    return fsspec.filesystem(wrapper, target_protocol="keel", cache_storage=str(tmp_path), skip_instance_cache=True, **options)


def fail_reads(patch, after=0):
    """Make reads fail with EIO if they extend beyond the offset `after`."""
    read_once = FileHandle.read_once

    def failing(self, offset, size):
        if offset + size > after:
            raise FsError(errno.EIO)
        return read_once(self, offset, size)

    patch.setattr(FileHandle, "read_once", failing)
    patch.setattr(KeelFileSystem, "blocksize", 1000)


@pytest.mark.full
@WRAPPERS
def test_a_second_read_is_served_from_the_cache(wrapper, top, tmp_path, monkeypatch):
    for _ in range(2):
        with fsspec.open(f"{wrapper}::{top}/file", **{wrapper: {"cache_storage": str(tmp_path)}}) as file:
            assert (file.read(5), file.seek(-5, os.SEEK_END), file.read(1 << 30)) == (DATA[:5], 3995, DATA[-5:])
        fail_reads(monkeypatch)


@pytest.mark.full
@WRAPPERS
def test_cache_wrappers_support_globs_text_mode_and_pickling(wrapper, top, here, tmp_path):
    options = {wrapper: {"cache_storage": str(tmp_path)}}
    with fsspec.open_files(f"{wrapper}::{top}/new/*.txt", "wb", num=2, **options) as files:
        for number, file in enumerate(files):
            file.write(b"line %d\n" % number)
    with fsspec.open(f"{wrapper}::{top}/new/[2].txt", "w", expand=False, **options) as file:
        file.write("line 2\n")
    (here / "new/empty.txt").touch()
    assert (here / "new/1.txt").read_bytes() == b"line 1\n"
    expected = [b"line 0\n", b"line 1\n", b"line 2\n", b""]
    with pickle.loads(pickle.dumps(fsspec.open_files(f"{wrapper}::{top}/new/*.txt", **options))) as files:
        assert [file.read() for file in files] == expected
    with pickle.loads(pickle.dumps(fsspec.open(f"{wrapper}::{top}/new/1.txt", "r", **options))) as file:
        assert list(file) == ["line 1\n"]
    fs = pickle.loads(pickle.dumps(wrapped(wrapper, tmp_path / "other")))
    assert list(fs.cat(f"{top}/new/*.txt").values()) == expected
    assert (fs.cat_file(f"{top}/file", 1, 3), fs.cat_ranges([f"{top}/file"], [1], [3])) == (DATA[1:3], [DATA[1:3]])
    fs.pipe(f"{top}/piped", b"data")
    assert (here / "piped").read_bytes() == b"data"
    with pytest.raises(FileNotFoundError):
        fs.open(f"{top}/missing")


def test_the_fsspec_file_cache_detects_a_change_that_keeps_size_and_mtime(top, here, tmp_path):
    fs, before = wrapped("filecache", tmp_path, check_files=True), (here / "file").stat()
    with fs.open(f"{top}/file") as old:
        (here / "file").write_bytes(DATA[::-1])
        os.utime(here / "file", ns=(before.st_atime_ns, before.st_mtime_ns))
        assert (fs.cat(f"{top}/file"), old.read()) == (DATA[::-1], DATA)


def test_a_simplecache_transaction_is_visible_only_after_its_commit(top, here, tmp_path):
    fs = wrapped("simplecache", tmp_path)
    with fs.transaction:
        fs.pipe(f"{top}/run/done", b"data")
        assert not (here / "run").exists()
    assert (here / "run/done").read_bytes() == b"data"


@pytest.mark.full
@WRAPPERS
def test_a_failed_read_leaves_no_wrong_bytes_in_the_cache(wrapper, top, tmp_path, monkeypatch):
    fs = wrapped(wrapper, tmp_path)
    with monkeypatch.context() as patch:
        fail_reads(patch, after=1000)
        with pytest.raises(OSError, match="Input/output"), fs.open(f"{top}/file") as file:
            file.read()
    with fs.open(f"{top}/file") as file:
        assert file.read() == DATA
    assert not list(tmp_path.glob(".keelfs-*"))


def test_blockcache_fetches_only_the_blocks_that_it_lacks(top, tmp_path):
    with wrapped("blockcache", tmp_path).open(f"{top}/file", block_size=1000) as file:
        file.seek(1000)
        assert (file.read(), file.cache.blocks) == (DATA[1000:], {1, 2, 3})
        file.seek(7)
        with pickle.loads(pickle.dumps(file)) as copy:
            assert copy.read(3) == DATA[7:10]
    with wrapped("blockcache", tmp_path).open(f"{top}/file", block_size=1000) as file:
        assert (file.read(), file.cache.total_requested_bytes) == (DATA, 1000)


def test_a_download_keeps_the_mode_of_a_file_and_writes_through_a_link(top, tmp_path):
    (tmp_path / "private").touch(0o600)
    (tmp_path / "private").write_bytes(b"old")
    (tmp_path / "link").symlink_to("target")
    for name in ("private", "link"):
        fsspec.filesystem("keel").get_file(f"{top}/file", tmp_path / name)
    assert (tmp_path / "private").read_bytes() == (tmp_path / "target").read_bytes() == DATA
    assert (tmp_path / "private").stat().st_mode & 0o777 == 0o600


def test_a_download_is_visible_through_open_descriptors_and_hard_links(top, tmp_path):
    with tempfile.NamedTemporaryFile(dir=tmp_path) as file:
        fsspec.filesystem("keel").get_file(f"{top}/file", file.name)
        assert file.read() == DATA
    (tmp_path / "one").write_bytes(b"old")
    os.link(tmp_path / "one", tmp_path / "other")
    fsspec.filesystem("keel").get_file(f"{top}/file", tmp_path / "one")
    assert (tmp_path / "other").read_bytes() == DATA
