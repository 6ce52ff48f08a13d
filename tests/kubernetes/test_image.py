"""The container image: what it holds, and that every build gives the same bytes."""

from __future__ import annotations

import filecmp
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from images.bytecode import with_bytecode
from images.layers import File, cached_layer, write_layer
from images.recipe import LOCK, ROOT, USER
from tests.kubernetes.harness.containers import KEELFS
from tests.kubernetes.harness.namespace import Namespace

_SIZE_MAX = 200 << 20
#: Imports every module but those that need other extras or numpy. Prints the user, and the modules that had no bytecode.
_IMPORT_ALL = """
import importlib, os, pkgutil, sys
for package in ("keelfs",):
    for module in pkgutil.walk_packages(importlib.import_module(package).__path__, package + "."):
        if not module.name.endswith(("__main__", "pyfuse3_driver", "metrics.tracing", "fsspec.tensors")):
            importlib.import_module(module.name)
cached = [getattr(getattr(module, "__spec__", None), "cached", None) for module in list(sys.modules.values())]
print(os.getuid(), [path for path in cached if path and not os.path.exists(path)])
"""


def test_the_image_has_the_libraries_that_the_tests_use() -> None:
    image, tested = (
        set(re.findall(r"^\S+==\S+", lock.read_text(), re.MULTILINE)) for lock in (LOCK, ROOT / "requirements-dev.lock")
    )
    assert any(pin.startswith("lightkube==") for pin in image)
    assert image <= tested, "run `make lock`"


def test_a_layer_does_not_depend_on_the_order_of_its_files_or_on_cached_bytecode(tmp_path: Path) -> None:
    tree = {"b/one.py": File(b"x = {'p', 'q'}; y = 'z' in {'p', 'q'}"), "a/two.py": File(b"y = '{'")}
    layers = [
        write_layer(with_bytecode(files, cache), tmp_path / "layer.tar")
        for files, cache in ((tree, None), (dict(reversed(tree.items())), tmp_path / "cache"), (tree, tmp_path / "cache"))
    ]
    assert len(set(layers)) == 1
    changed = with_bytecode(tree | {"a/two.py": File(b"y = 2")}, tmp_path / "cache")
    assert changed["a/__pycache__/two.cpython-311.pyc"] != with_bytecode(tree)["a/__pycache__/two.cpython-311.pyc"]


def test_a_layer_is_built_again_only_after_a_failure_or_for_other_inputs(tmp_path: Path) -> None:
    with pytest.raises(ZeroDivisionError):
        cached_layer(tmp_path, "layer", b"1", lambda: {"file": File(mode=1 // 0)})
    first = cached_layer(tmp_path, "layer", b"1", lambda: {"file": File(b"one")})
    assert cached_layer(tmp_path, "layer", b"1", pytest.fail) == first
    assert cached_layer(tmp_path, "layer", b"2", lambda: {"file": File(b"two")}).digest != first.digest


def test_every_module_loads_from_bytecode_as_an_ordinary_user(namespace: Namespace) -> None:
    namespace.pod("import", containers=[{"name": "main", "image": KEELFS, "command": ["python3", "-c", _IMPORT_ALL]}])
    namespace.wait("pod", "import", lambda pod: pod["status"]["phase"] in ("Succeeded", "Failed"))
    assert namespace.logs("import") == f"{USER} []\n"


@pytest.mark.soak
@pytest.mark.usefixtures("machine")
def test_two_builds_from_nothing_give_the_same_bytes(home: Path) -> None:
    for number, (umask, zone) in enumerate(((0o022, "UTC"), (0o077, "Asia/Tokyo"))):
        command = [sys.executable, "-m", "images", f"--cache={home}/cache{number}", f"--out={home}/{number}.tar"]
        subprocess.run(command, cwd=ROOT, env=os.environ | {"PYTHONHASHSEED": str(number), "TZ": zone}, umask=umask, check=True)
    assert filecmp.cmp(home / "0.tar", home / "1.tar", shallow=False)
    assert (home / "0.tar").stat().st_size < _SIZE_MAX
