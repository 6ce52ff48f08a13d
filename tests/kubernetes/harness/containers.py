"""The images that every node has."""

from __future__ import annotations

import dataclasses
import re
import shutil
import tarfile
from pathlib import Path
from typing import Final

from images.archive import Image
from images.layers import File, Layer, Tree, cached_layer
from images.recipe import ENVIRONMENT, NAME, keelfs_image
from images.sources import merged, run
from tests.kubernetes.harness.programs import CACHE

KEELFS: Final = NAME
#: The same code in another image, for upgrades. Its containers have the variable IMAGE_TAG=next.
KEELFS_NEXT: Final = "localhost/keelfs:next"
#: busybox, python3 and _TOOLS. It runs as root, and sleeps until SIGTERM.
WORKLOAD: Final = "localhost/workload:1"
PAUSE: Final = "localhost/pause:1"

LAYERS: Final = CACHE / "layers"
_TOOLS: Final = ("fio", "git", "getfacl", "setfacl", "getfattr", "setfattr", "flock")


def build(work: Path) -> list[Image]:
    """All of them, with the code of this checkout. They share their first layer."""
    keelfs = keelfs_image(LAYERS, work)
    system = keelfs.layers[0]
    tools = cached_layer(LAYERS, "tools", repr((_TOOLS, system.digest)).encode(), lambda: _tools(system))
    idle = ["sh", "-c", "trap exit TERM; sleep 2147483647 & wait"]
    return [
        keelfs,
        dataclasses.replace(keelfs, name=KEELFS_NEXT, settings={**keelfs.settings, "Env": [*ENVIRONMENT, "IMAGE_TAG=next"]}),
        Image(WORKLOAD, (system, tools), {"Cmd": idle, "Env": ENVIRONMENT}),
        Image(PAUSE, (system,), {"Cmd": ["/usr/bin/sleep", "2147483647"], "User": "65535:65535"}),
    ]


def _tools(system: Layer) -> Tree:
    """This machine's own programs, and those of their libraries that the first layer lacks."""
    programs = {name: Path(shutil.which(name, path="/usr/bin") or name) for name in _TOOLS}
    with tarfile.open(system.path) as tar:
        present = set(tar.getnames())
    libraries = set(re.findall(r"=> (/\S+)", run("ldd", *programs.values()).decode()))
    return (
        {f"usr/bin/{name}": File(path.read_bytes(), 0o755) for name, path in programs.items()}
        | {merged(path): File(Path(path).read_bytes()) for path in libraries if merged(path) not in present}
        | {f"usr/bin/git-{name}": File(link="git") for name in ("upload-pack", "receive-pack")}
        | {"usr/share/git-core/templates": File(mode=0o755, directory=True)}
    )
