"""The examples of README.md and docs/ work as a reader meets them: all blocks of a document that begin with ```sh run, from its
top to its end, in one shell.

A line `# -> PATTERN` is what the output of its block must contain next, `*` for anything within a line. The shell has its own
namespaces, so that ports, processes and mounts do not meet those of other tests, and the addresses 10.0.0.1 to 10.0.0.4 for
the machines of the guides. `sh run s3` finds an S3 server without a bucket in place of https://s3.example.org.
"""

from __future__ import annotations

import fnmatch
import os
import re
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.cluster import SUITE_SETTINGS
from tests.zygote import zygote

ROOT = Path(__file__).resolve().parent.parent
_BLOCK = re.compile(r"^```sh run( s3)?\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_EXPECTED = "# -> "
_MARK = "######## "
_TIMEOUT_S = 240
_S3_PORT = 9000
#: Here each command loads the installed program. Elsewhere the zygote forks it, which saves half a second each time.
_UNFORKED = (
    "docs/guides/mount-at-boot.md",  # links to the installed program
)

#: A machine to itself. What is left running at its end is killed with it.
_MACHINE = ("unshare", "--net", "--mount", "--propagation", "private", "--pid", "--fork", "--kill-child", "--mount-proc")

#: What a fresh machine has and ours may not have as the guides expect it.
_PREPARE = """
# Copies of other tests' mounts: their unmounts would wait for this example.
awk '$3 == "fuse.keelfs" { print $2 }' /proc/mounts | xargs -r umount --lazy --no-canonicalize --no-mtab 2>/dev/null || true
ip link set lo up
for number in 1 2 3 4; do ip address add 10.0.0.$number/32 dev lo; done
for directory in /etc/keelfs /etc/prometheus /var/lib/keelfs /var/cache/keelfs /run/keelfs; do
  mkdir -p $directory
  mount -t tmpfs -o mode=755 none $directory
done
cp /etc/fstab "$HOME/.fstab" 2>/dev/null || touch "$HOME/.fstab"
mount --bind "$HOME/.fstab" /etc/fstab
cp -a "$(realpath /sbin)" "$HOME/.sbin"  # keelfs client install-mount-helper writes there
rm -f "$HOME/.sbin/mount.keelfs"
mount --bind "$HOME/.sbin" "$(realpath /sbin)"
"""

#: Its own process: moto patches what it touches.
_MOTO = f"""
import threading
from moto.server import ThreadedMotoServer
ThreadedMotoServer("127.0.0.1", {_S3_PORT}, verbose=False).start()
threading.Event().wait()
"""


class Block(NamedTuple):
    name: str
    script: str
    wants_s3: bool

    @property
    def expected(self) -> list[str]:
        return [line.removeprefix(_EXPECTED).strip() for line in self.script.splitlines() if line.startswith(_EXPECTED)]


def documents() -> dict[str, list[Block]]:
    """The blocks of each document that has some."""
    found: dict[str, list[Block]] = {}
    for document in (ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))):
        text = document.read_text()
        for match in _BLOCK.finditer(text):
            line = text.count("\n", 0, match.start()) + 1
            name = document.relative_to(ROOT).as_posix()
            found.setdefault(name, []).append(Block(f"{name}:{line}", match[2], bool(match[1])))
    return found


def unmatched(patterns: list[str], output: str) -> str | None:
    """The first pattern that does not follow in the output."""
    lines = iter(output.splitlines())
    for pattern in patterns:
        if not any(fnmatch.fnmatchcase(line, f"*{pattern}*") for line in lines):
            return pattern
    return None


def test_a_missing_line_is_noticed() -> None:
    assert unmatched(["a *c", "d"], "x a b c\nd") is None
    assert unmatched(["d", "a"], "a\nd") == "a"
    assert len(documents()) >= 5
    assert all(block.expected for blocks in documents().values() for block in blocks)


def script_of(blocks: list[Block]) -> str:
    """What the shell is given: the blocks as they stand, each announced in the output."""
    parts = [_PREPARE]
    if any(block.wants_s3 for block in blocks):
        parts.append(f"{sys.executable} -c '{_MOTO}' >/dev/null 2>&1 &\n")
        parts.append(f"until (: >/dev/tcp/127.0.0.1/{_S3_PORT}) 2>/dev/null; do sleep 0.1; done\n")
    for block in blocks:
        parts += [f"echo; echo '{_MARK}{block.name}'\n", block.script]
    return "".join(parts).replace("https://s3.example.org", f"http://127.0.0.1:{_S3_PORT}")


def marks_of(document: str) -> list[pytest.MarkDecorator]:
    """`make test` follows the guides for users and operators, and the soak also the examples that explain concepts."""
    marks = {"docs/concepts/": pytest.mark.soak, "docs/concepts/leases.md": pytest.mark.leases}
    marks["docs/guides/snapshots.md"] = pytest.mark.soak  # `make test` has no time left
    return [mark for start, mark in marks.items() if document.startswith(start)]


@pytest.mark.fuse
@pytest.mark.timeout(_TIMEOUT_S + 30)
@pytest.mark.parametrize("name", [pytest.param(name, marks=marks_of(name)) for name in documents()])
def test_a_reader_can_follow(name: str, tmp_path: Path) -> None:
    blocks = documents()[name]
    (tmp_path / "home").mkdir()
    (tmp_path / "work").mkdir()
    (tmp_path / "work/packaging").symlink_to(ROOT / "packaging")
    run = partial(subprocess.run, text=True, check=False) if name in _UNFORKED else zygote().run_script
    done = run(
        [*_MACHINE, "bash", "-e", "-o", "pipefail", "-c", script_of(blocks)],
        cwd=tmp_path / "work",
        env={
            "PATH": f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": str(tmp_path / "home"),
            "PYTHONPATH": os.environ.get("PYTHONPATH", ""),
            "LANG": os.environ.get("LANG", "C.UTF-8"),
            **SUITE_SETTINGS,
        },
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=_TIMEOUT_S,
    )
    outputs = dict(part.partition("\n")[::2] for part in done.stdout.split(_MARK)[1:])
    assert done.returncode == 0, f"{list(outputs)[-1:] or 'the preparation'} failed:\n{done.stdout}"
    for block in blocks:
        missing = unmatched(block.expected, outputs[block.name])
        assert missing is None, f"{block.name}: the output has no (further) line with {missing!r}:\n{outputs[block.name]}"
