"""The images that every node has. buildah builds them, and caches their layers in its own storage."""

from __future__ import annotations

import contextlib
import fcntl
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import yaml

from keelfs import __version__
from tests.kit.real.debian import run
from tests.kit.real.programs import CACHE
from tests.kubernetes.harness.chart import CHART
from tests.kubernetes.harness.site import ROOT

KEELFS: Final = f"localhost/keelfs:{__version__}"
#: The same code in another image, for upgrades. Its containers have the variable IMAGE_TAG=next.
KEELFS_NEXT: Final = "localhost/keelfs:next"
#: Debian, python3 and _TOOLS. It runs as root, and sleeps until SIGTERM.
WORKLOAD: Final = "localhost/workload:1"
_VALUES: Final = yaml.safe_load((CHART / "values.yaml").read_text())
PAUSE: Final[str] = _VALUES["placeholder"]["image"]  # also the image of pod sandboxes

USER: Final = 65532  # of the KeelFS image
BUILD: Final = ("env", "BASE=mmdebstrap", ROOT / "packaging/build-image")
#: The nodes use the machine's disk, and their caches must work however full it is. The image sets this, because a StorageClass
#: cannot set `cache_free` below 16%.
_CACHE_FREE: Final = "KEELFS_CACHE_FREE=0"
_TOOLS: Final = ("fio", "git", "getfacl", "setfacl", "getfattr", "setfattr", "flock")
#: The names in buildah's storage. They differ from those of `make image`, so the tests replace no image of the developer.
_SYSTEM, _LATEST = "localhost/keelfs-test:system", "localhost/keelfs-test:latest"
#: buildah's cache ignores the contents of a bind mount. The RUN step names the tools, so that a changed list triggers a
#: rebuild.
_WORKLOAD: Final = f"""FROM {_SYSTEM}
RUN --mount=type=bind,target=/tools cp -rn /tools/usr / && ls /usr/bin/{" /usr/bin/".join(_TOOLS)} \\
    && ln -s git /usr/bin/git-upload-pack && ln -s git /usr/bin/git-receive-pack \\
    && mkdir -p /usr/share/git-core/templates
CMD ["sh", "-c", "trap exit TERM; sleep 2147483647 & wait"]
"""
_STAND_INS: Final = "tests/kubernetes/stand_ins"
_STAND_IN: Final = f"""COPY --chmod=755 *.py /opt/stand-ins/{_STAND_INS}/
ENV PYTHONPATH=/opt/stand-ins
ENTRYPOINT ["python3", "-m", "tests.kubernetes.stand_ins", "ROLE"]
"""


@contextlib.contextmanager
def keelfs_image() -> Iterator[str]:
    """Build the image of this checkout, and yield its name in buildah's storage. Other checkouts wait meanwhile."""
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "images.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        earlier = _id_of(_LATEST)
        run(*BUILD, "--tag", _LATEST)
        if earlier not in ("", _id_of(_LATEST)):  # otherwise each change of the code would leave its layers behind
            subprocess.run(["buildah", "rmi", earlier], capture_output=True, check=False)
        yield _LATEST


def build(archive: Path) -> None:
    """Write all images to one OCI archive, with the code of this checkout. They share their first layers."""
    with keelfs_image() as keelfs, tempfile.TemporaryDirectory(dir=archive.parent) as name:
        layout, tools = Path(name, "layout"), Path(name, "tools")
        run(*BUILD, "--target", "system", "--tag", _SYSTEM)
        _copy_tools(tools)
        sidecars = {
            sidecar["image"]: _derive(f"FROM {keelfs}\n{_STAND_IN.replace('ROLE', role)}", ROOT / _STAND_INS)
            for role, sidecar in _VALUES["sidecars"].items()
        }
        images = sidecars | {
            KEELFS: _derive(f"FROM {keelfs}\nENV {_CACHE_FREE}", tools),
            KEELFS_NEXT: _derive(f"FROM {keelfs}\nENV {_CACHE_FREE} IMAGE_TAG=next", tools),
            WORKLOAD: _derive(_WORKLOAD, tools),
            PAUSE: _derive(f'FROM {_SYSTEM}\nUSER 65535:65535\nCMD ["sleep", "2147483647"]', tools),
        }
        for image, source in images.items():
            # buildah ignores --disable-compression for an OCI layout.
            run(
                "buildah",
                "push",
                "--quiet",
                "--compression-format=gzip",
                "--compression-level=0",
                source,
                f"oci:{layout}:{image}",
            )
        run("buildah", "rmi", images[KEELFS], images[KEELFS_NEXT], *sidecars.values())
        run("tar", "-cf", archive, "-C", layout, ".")


def _id_of(name: str) -> str:
    """Return the ID of an image, or "" if it does not exist."""
    return subprocess.run(["buildah", "images", "--quiet", name], capture_output=True, text=True, check=False).stdout.strip()


def _derive(containerfile: str, context: Path) -> str:
    """Build an image from the text of a Containerfile, and return its ID."""
    options = ("--quiet", "--layers", "--timestamp=0", "--isolation=chroot", "--file=-")
    return run("buildah", "build", *options, context, stdin=containerfile).split()[-1]


def _copy_tools(into: Path) -> None:
    """Copy _TOOLS and their libraries from this machine. Installing their packages would take longer and twice the space."""
    programs = [f"/usr/bin/{name}" for name in _TOOLS]
    for path in {*programs, *re.findall(r"=> (/\S+)", run("ldd", *programs))}:
        target = into / "usr" / path.removeprefix("/usr").lstrip("/")
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, target)
