"""The measured commands, and their inputs on the local disk.

Each command is a line of the shell. It runs in its own directory of the volume, and finds the inputs below `$IN`.
"""

from __future__ import annotations

import os
import shutil
import sys
import zipfile
from dataclasses import dataclass
from importlib.metadata import distribution
from pathlib import Path
from typing import Final

from bench import colleague, metadata, scenario
from bench.programs import BenchError, run

_UV: Final = "$IN/uv -q --no-config --cache-dir cache pip install --offline --python $IN/python $IN/numpy-*.whl --target"
_SAME_TREE: Final = "diff -rq $IN/tree tree"
_SAME_NUMPY: Final = "diff -rq $IN/packages/numpy env/numpy"
_EMPTY: Final = 'test -z "$(ls -A)"'
_EMPTY_DIRECTORIES: Final = 600
_MKDIR: Final = f"mkdir $(seq {_EMPTY_DIRECTORIES})"
_THREADS: Final = 16
_FILES_PER_THREAD: Final = 200


@dataclass(frozen=True, slots=True)
class Workload:
    """A command to measure. Another mount runs `prepare` before it, and a third one `verify` at the end of the round."""

    tool: str
    title: str
    command: str
    verify: str = "true"
    prepare: str = "true"
    directory: str = ""  # workloads with the same one continue each other's work
    is_durable: bool = False  # KeelFS is mounted with `dirsync`


TOOLS: Final = (
    Workload("tar", "`tar x`", "tar -xf $IN/tree.tar", _SAME_TREE),
    Workload("cp", "`cp -a`", "cp -a $IN/tree tree", _SAME_TREE),
    Workload("rsync", "`rsync -a`", "rsync -a $IN/tree .", _SAME_TREE),
    Workload("rsync", "`rsync -a` over an older tree", "rsync -a $IN/tree .", _SAME_TREE, prepare="cp -r $IN/older tree"),
    Workload("rclone", "`rclone copy`", "$IN/rclone -q --config '' copy --create-empty-src-dirs $IN/tree tree", _SAME_TREE),
    Workload("git", "`git clone`", "git clone -q file://$IN/tree tree", f"{_SAME_TREE} -x .git"),
    Workload("uv", "uv installs numpy", f"{_UV} env", _SAME_NUMPY),
    Workload("uv", "uv links numpy from its cache", f"{_UV} env", _SAME_NUMPY, prepare=f"{_UV} first"),
    Workload("uv", "uv copies numpy from its cache", f"{_UV} env --link-mode copy", _SAME_NUMPY, prepare=f"{_UV} first"),
    Workload("ls", "`ls -lR` of numpy", "ls -lR numpy >/dev/null", prepare="cp -r $IN/packages/numpy ."),
    Workload("rm", "`rm -r` of numpy", "rm -r numpy", _EMPTY, prepare="cp -r $IN/packages/numpy ."),
    Workload("rm", f"`rmdir` of {_EMPTY_DIRECTORIES} directories", "rmdir *", _EMPTY, prepare=_MKDIR),
    Workload("rm", f"`mkdir` of {_EMPTY_DIRECTORIES} directories", _MKDIR, directory="own"),
    Workload("rm", "`rmdir` of them, by the same mount", "rmdir *", _EMPTY, directory="own"),
)


def _mdload(phase: str, *, is_durable: bool = False) -> Workload:
    files = _FILES_PER_THREAD // 4 if is_durable else _FILES_PER_THREAD
    return Workload(
        "mdload",
        f"{phase}, {_THREADS} threads{', `-o dirsync`' if is_durable else ''}",
        f"""$IN/mdload . {_THREADS} {files} {phase} | grep -q '"errors": 0,'""",
        directory="durable" if is_durable else "mdload",
        is_durable=is_durable,
    )


OPERATIONS: Final = (
    *map(_mdload, ("mkdir", "rmdir", "create", "rename", "unlink", "write4k")),
    _mdload("create", is_durable=True),
)


def make_inputs(inputs: Path, scale: float, tools: set[str]) -> None:
    """Fill the directory `$IN` for these tools. `scale` is a factor for the 1,000 files of the tree. Raises BenchError."""
    archive = scenario.make_archive(inputs, scale / 2)
    archive.rename(inputs / archive.name)
    archive.with_name("tree").rename(inputs / "tree")
    _make_older_tree(inputs)
    _make_wheel(inputs)
    # The user may not be allowed to enter the directories in which these programs are installed.
    (inputs / "python").symlink_to(os.path.realpath(sys.executable))
    for name in tools & {"uv", "rclone"}:
        program = shutil.which(name, path=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
        if program is None:
            raise BenchError(f"{name} is not installed; put it into PATH, or name only the other parts")
        shutil.copy(program, inputs / name)
    if "mdload" in tools:
        metadata.build(inputs)
    run(["chown", "-hR", f"{colleague.UID}:{colleague.TEAM}", str(inputs)])


def _make_older_tree(inputs: Path) -> None:
    """Make a tree with the same names, in which each file differs."""
    shutil.copytree(inputs / "tree", inputs / "older")
    for path in (inputs / "older").rglob("*"):
        if path.is_file():
            path.chmod(0o644)
            path.write_bytes(b"older" + path.read_bytes())


def _make_wheel(inputs: Path) -> None:
    """Pack the installed numpy as a wheel, and unpack that into `packages`."""
    numpy = distribution("numpy")
    with zipfile.ZipFile(inputs / f"numpy-{numpy.version}-py3-none-any.whl", "w") as wheel:
        for file in numpy.files or ():
            if ".." not in file.parts and file.suffix != ".pyc":
                wheel.write(str(file.locate()), str(file))
        wheel.extractall(inputs / "packages")
