"""The three layers of the image: Debian's Python and a shell, the libraries, and KeelFS. The first two come from a cache."""

from __future__ import annotations

import re
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Final

from images.archive import Image
from images.bytecode import with_bytecode
from images.layers import File, Layer, Tree, cached_layer, write_layer
from images.sources import MERGED, ImageError, debian_files, run, wheel_files

ROOT: Final = Path(__file__).resolve().parent.parent
LOCK: Final = ROOT / "requirements-image.lock"
_PROJECT: Final = tomllib.loads((ROOT / "pyproject.toml").read_text())
VERSION: Final[str] = _PROJECT["project"]["version"]
NAME: Final = f"localhost/keelfs:{VERSION}"
USER: Final = 65532
ENVIRONMENT: Final = (
    "PATH=/usr/local/bin:/usr/bin",
    "PYTHONUTF8=1",
    "PYTHONUNBUFFERED=1",
    "SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt",
)

_SITE: Final = "usr/local/lib/python3.11/dist-packages"
_DEBIAN: Final = (
    *("python3.11-minimal", "libpython3.11-minimal", "libpython3.11-stdlib", "busybox-static", "ca-certificates"),
    *("libc6", "libgcc-s1", "libstdc++6", "libssl3", "libffi8", "libexpat1", "libuuid1", "libsqlite3-0"),
    *("zlib1g", "libbz2-1.0", "liblzma5"),
)
_UNUSED_OF_DEBIAN: Final = re.compile(
    r"usr/share/(?!doc/[^/]+(/copyright)?$)|usr/sbin/|.*/(gconv|test|pydoc_data)/|.*/sitecustomize\.py$"
)
#: Scripts, RECORD and WHEEL name the tools of this machine. Of all AWS services, KeelFS uses S3 and those for credentials.
_UNUSED_OF_WHEELS: Final = re.compile(
    r"bin/|.*\.dist-info/(RECORD|WHEEL)$|.*\.(pyi|pyx|pxd|pxi|c|h)$|boto(3|core)/data/(?!(s3|sts|sso|sso-oidc|signin)/)[^/]+/"
)
_COMMAND: Final = b"#!/usr/bin/python3\nimport sys\nfrom keelfs.main import main\nsys.exit(main())\n"


def keelfs_image(cache: Path, work: Path, name: str = NAME) -> Image:
    """Build the image of this checkout. Its last layer is a file in `work`. Raises ImageError."""
    if sys.version_info[:2] != (3, 11):
        raise ImageError("the image has Python 3.11, and needs its bytecode: run this command with Python 3.11")
    layers = (
        system_layer(cache),
        cached_layer(cache, "libraries", _recipe() + LOCK.read_bytes(), _libraries),
        write_layer(with_bytecode(_code(), cache / "bytecode"), work / "keelfs.tar"),
    )
    labels = {"title": "KeelFS", "version": VERSION, "licenses": _PROJECT["project"]["license"]}
    settings = {
        "Entrypoint": ["keelfs"],
        "User": f"{USER}:{USER}",
        "Env": ENVIRONMENT,
        "Labels": {f"org.opencontainers.image.{key}": value for key, value in labels.items()},
    }
    return Image(name, layers, settings)


def system_layer(cache: Path) -> Layer:
    return cached_layer(cache, "system", _recipe(), _system)


def _recipe() -> bytes:
    return b"".join(path.read_bytes() for path in sorted(Path(__file__).parent.glob("*.py")))


def _system() -> Tree:
    debian = debian_files(_DEBIAN)
    authorities = b"".join(debian[name].data for name in sorted(debian) if name.startswith("usr/share/ca-certificates/"))
    users = f"root:x:0:0::/root:/bin/sh\nkeelfs:x:{USER}:{USER}::/tmp:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n"
    return with_bytecode(
        {f"usr/bin/{name}": File(mode=0o777, link="busybox") for name in _applets(debian["usr/bin/busybox"])}
        | {name: file for name, file in debian.items() if not _UNUSED_OF_DEBIAN.match(name)}
        | {name: File(mode=0o777, link=f"usr/{name}") for name in MERGED}
        | {
            "usr/bin/python3": File(mode=0o777, link="python3.11"),
            "etc/ssl/certs/ca-certificates.crt": File(authorities),
            "etc/passwd": File(users.encode()),
            "etc/group": File(f"root:x:0:\nkeelfs:x:{USER}:\nnogroup:x:65534:\n".encode()),
            "etc/nsswitch.conf": File(b"hosts: files dns\n"),
            "etc/os-release": File(b'ID=debian\nVERSION_ID="12"\nPRETTY_NAME="KeelFS on Debian 12"\n'),
            "usr/sbin": File(mode=0o755, directory=True),
            "root": File(mode=0o700, directory=True),
            "tmp": File(mode=0o1777, directory=True),
        }
    )


def _applets(busybox: File) -> list[str]:
    with tempfile.TemporaryDirectory() as folder:
        program = Path(folder, "busybox")
        # Not from this process: a child that another thread starts would inherit the open file, and exec would give ETXTBSY.
        Path(folder, "copy").write_bytes(busybox.data)
        run("install", Path(folder, "copy"), program)
        return run(program, "--list").decode().split()


def _libraries() -> Tree:
    wheels = wheel_files(LOCK)
    return with_bytecode({f"{_SITE}/{name}": file for name, file in wheels.items() if not _UNUSED_OF_WHEELS.match(name)})


def _code() -> Tree:
    packages = _PROJECT["tool"]["hatch"]["build"]["targets"]["wheel"]["packages"]
    paths = (path for package in packages for path in (ROOT / package).rglob("*") if "__pycache__" not in path.parts)
    record = f"{_SITE}/keelfs-{VERSION}.dist-info"
    return {f"{_SITE}/{path.relative_to(ROOT)}": File(path.read_bytes()) for path in paths if path.is_file()} | {
        f"{record}/METADATA": File(f"Metadata-Version: 2.1\nName: keelfs\nVersion: {VERSION}\n".encode()),
        f"{record}/LICENSE": File((ROOT / "LICENSE").read_bytes()),
        "usr/local/bin/keelfs": File(_COMMAND, 0o755),
    }
