"""Shell scripts of real programs, which must leave the same tree on a mount as in a local directory."""

from __future__ import annotations

import os
import random
import stat
import tarfile
from pathlib import Path
from typing import Final

from tests.system.fuse.file_io.comparison import compare_file, data_ranges
from tests.system.fuse.file_io.steps import CHUNK, MIB, PAGE

_COMPRESS: Final = """
    for input in image text; do
        {0} -c <"$IN/$input" >$input.z
        {0} -dc {1} <$input.z >$input.new
        {0} -dc {1} <$input.z >>$input.appended
        {0} -dc {1} <$input.z >>$input.appended
        {{ echo header; {0} -dc {1} <$input.z; echo trailer; }} >$input.framed
        {{ echo header; {0} -dc {1} <$input.z; echo trailer; }} >>$input.framed
        cp "$IN/text" $input.overwritten
        {0} -dc {1} <$input.z 1<>$input.overwritten
        {0} -c <"$IN/$input" >>$input.z
    done
    cp image.z whole.{2}
    {0} -dq {1} whole.{2}
"""
_LINK: Final = """
    gcc -c -o main.o "$IN/main.c"
    gcc {0} -o program main.o
    ./program >output
    gcc {0} -shared -o library.so main.o
    gcc {0} -s -o program main.o
    ./program >>output
"""
#: For each script, the programs that it needs beyond a base system. $IN has the files of `make_inputs`.
SCRIPTS: Final = {
    "xz": (["xz"], _COMPRESS.format("xz -0", "", "xz")),
    "gzip": ([], _COMPRESS.format("gzip -n", "", "gz")),
    "zstd": (["zstd"], _COMPRESS.format("zstd", "--sparse", "zst")),
    "bzip2": (["bzip2"], _COMPRESS.format("bzip2", "", "bz2")),
    "cp": (
        [],
        """
        for sparse in always never auto; do
            cp --sparse=$sparse "$IN/image" $sparse
            cp --sparse=$sparse --reflink=never $sparse $sparse.copy
            cp --sparse=$sparse --reflink=auto $sparse $sparse.clone
            cp --sparse=$sparse "$IN/text" $sparse
        done
        cp "$IN/wide" wide
        cp --reflink=auto wide wide.clone
        cat auto never.copy >joined
        cat always.copy >>joined
        """,
    ),
    "dd": (
        [],
        """
        dd() { command dd status=none "$@"; }
        dd if="$IN/image" of=sparse bs=4096 conv=sparse
        dd if="$IN/text" of=sparse bs=1000 seek=7 count=9 conv=notrunc
        dd if="$IN/image" of=sparse bs=4096 seek=3 conv=notrunc,sparse
        dd if="$IN/text" of=appended bs=999 count=9 oflag=append conv=notrunc
        dd if="$IN/text" of=appended bs=5000 seek=1 count=3 oflag=append,dsync conv=notrunc
        dd if="$IN/image" of=appended bs=8192 oflag=append conv=notrunc,sparse
        dd if="$IN/text" of=direct bs=16384 oflag=direct
        dd if=direct of=direct.copy bs=8192 iflag=direct oflag=direct,append,sync conv=notrunc
        dd if="$IN/text" of=direct bs=4096 seek=2 count=2 oflag=direct conv=fdatasync
        dd if="$IN/text" of=far bs=10000 seek=6710 count=2 conv=fsync
        """,
    ),
    "tar": (
        [],
        """
        tar -C "$IN" -cSf archive image wide
        tar -C "$IN" -rf archive text
        tar -C "$IN" -rf archive main.c
        mkdir tree
        tar -C tree -xf archive
        tar --delete -f archive text
        tar -Af archive "$IN/archive"
        """,
    ),
    "rsync": (
        ["rsync"],
        """
        cp "$IN/text" inplace
        rsync --inplace --no-whole-file "$IN/image" inplace
        rsync --inplace --no-whole-file "$IN/text" inplace
        head -c 5000 "$IN/text" | tee appended >verified
        rsync --append "$IN/text" appended
        rsync --append-verify "$IN/image" verified
        rsync --sparse "$IN/image" sparse
        cp "$IN/text" both
        rsync --sparse --inplace --no-whole-file "$IN/image" both
        rsync --sparse --preallocate sparse preallocated
        """,
    ),
    "ld": (["gcc"], _LINK.format("-fuse-ld=bfd")),
    "gold": (["gcc", "ld.gold"], _LINK.format("-fuse-ld=gold")),  # it maps its output
    "numpy": (
        [],
        """
        "$PYTHON" - <<'END'
import numpy
array = numpy.memmap("array", "int32", "w+", shape=(300, 1000))
array[::7] = numpy.arange(1000)
array.flush()
longer = numpy.memmap("array", "int32", "r+", offset=4004, shape=(400, 1000))
longer[250:350] += 3
private = numpy.memmap("array", "int32", "c")
private[:] = -1
numpy.save("copy.npy", array)
numpy.load("copy.npy", mmap_mode="r+")[5] = 8
END
        """,
    ),
    "numpy-appending": (
        ["fuse-direct-mmap"],
        """
        "$PYTHON" - <<'END'
import numpy
numpy.arange(3000).tofile("array")
with open("array", "a+b") as file:
    numpy.arange(999).tofile(file)
    file.flush()
    appending = numpy.memmap(file, "uint8", "r+")
    appending[5000:6000] = 9
    appending.flush()
END
        """,
    ),
}


def make_inputs(directory: Path) -> None:
    """Create a text, a small image with holes and zeros, a file that crosses a chunk's end, a program and an archive."""
    rng = random.Random(0)
    (directory / "text").write_text("".join(f"line {rng.random()}\n" for _ in range(3000)))
    for name, offsets, size in (("image", (0, 16 * PAGE, 50 * PAGE + 7), 80 * PAGE), ("wide", (MIB, CHUNK - 99), CHUNK + MIB)):
        with open(directory / name, "wb") as file:
            for offset in offsets:
                os.pwrite(file.fileno(), rng.randbytes(2 * PAGE) + bytes(4 * PAGE), offset)
            file.truncate(size)
    (directory / "main.c").write_text("static char table[300000] = {1};\nint main(void) { return table[1]; }\n")
    with tarfile.open(directory / "archive", "w", format=tarfile.GNU_FORMAT) as archive:
        archive.add(directory / "main.c", "other.c")


def _data_bytes(path: Path) -> int:
    with open(path, "rb") as file:
        return sum(end - start for start, end in data_ranges(file.fileno()))


def compare_trees(ours: Path, local: Path, *, holes: bool) -> None:
    """Assert that names, modes, sizes and bytes are the same and, with `holes`, that the mount has not filled any."""
    names = sorted(path.relative_to(local) for path in local.rglob("*"))
    assert sorted(path.relative_to(ours) for path in ours.rglob("*")) == names
    for name in names:
        status = (local / name).stat()
        assert (ours / name).stat().st_mode == status.st_mode, name
        if stat.S_ISREG(status.st_mode):
            compare_file(ours / name, local / name, [(0, status.st_size + 1)])
        if stat.S_ISREG(status.st_mode) and holes:
            # A local file system may call preallocated space a hole, but counts its blocks.
            assert _data_bytes(ours / name) <= max(_data_bytes(local / name), status.st_blocks * 512), name
