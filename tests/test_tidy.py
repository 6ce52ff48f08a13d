"""Style is a test: the import arrows of docs/ARCHITECTURE.md, and the shape of files and functions."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = ("keelfs", "metaserver", "raft", "protos", "fuseclient")
TOOLS = ("bench", "jepsen", "images")  # that nothing of the product may import
MODULES = sorted(
    path
    for package in (*PACKAGES, *TOOLS)
    for path in (ROOT / package).rglob("*.py")
    if "_pb2" not in path.name and "__pycache__" not in path.parts
)

#: A package (or folder) may import these of our own packages, besides itself.
MAY_IMPORT = {
    "protos": set(),
    "raft": {"protos"},
    "metaserver/core": {"keelfs.base.errors"},
    "metaserver/store": {"keelfs.core"},
    "metaserver": {"raft", "protos"},
    "fuseclient": {"protos"},
    "fuseclient/lease": {"fuseclient", "protos", "keelfs.core", "keelfs.protocol.wire", "keelfs.metaserver.lease"},
    "keelfs": {"metaserver", "fuseclient", "protos", "raft"},
    "bench": {"fuseclient", "protos", "metaserver", "raft", "keelfs"},
    "bench/models": {"bench", "jepsen.errors", "jepsen.network", "jepsen.late_packets", "raft"},
    "bench/urls": {"bench", "jepsen.errors", "jepsen.network", "keelfs.fsspec"},
    "images": set(),
    "jepsen/checkers": {"jepsen.errors", "jepsen.history"},
    "jepsen": {"fuseclient", "protos", "metaserver", "raft", "keelfs"},
}

#: A foreign package that only one place may import: there its exceptions and types are translated.
ONLY_IN = {
    "pysyncobj": ("raft/",),
    "lmdb": ("metaserver/store/lmdb_store.py", "metaserver/store/"),
    "boto3": ("keelfs/objects/", "keelfs/transfer/uploads.py"),
    "botocore": ("keelfs/objects/",),
    "urllib3": ("keelfs/objects/url_client.py",),
    "lz4": ("keelfs/objects/compression.py",),
    "zstandard": ("keelfs/objects/compression.py",),
    "pyfuse3": ("fuseclient/pyfuse3_driver.py",),
    "prometheus_client": ("keelfs/metrics/",),
    "opentelemetry": ("keelfs/metrics/tracing.py",),
    "starlette": ("keelfs/dashboard/", "keelfs/gateway/", "keelfs/csi/sidecar/webhook.py"),
    "wsgidav": ("keelfs/gateway/webdav/",),
    "a2wsgi": ("keelfs/gateway/webdav/",),
    "uvicorn": ("keelfs/dashboard/", "keelfs/gateway/serving.py", "keelfs/csi/sidecar/webhook.py"),
    "jinja2": ("keelfs/dashboard/",),
    "jwt": ("metaserver/access/tokens.py",),
    "lightkube": ("keelfs/csi/api.py",),
    "httpx2": ("keelfs/csi/api.py",),
    "typer": ("keelfs/",),
    "rich": ("keelfs/", "bench/"),
}

#: The state machine reads no clock, randomness, environment or I/O.
IMPURE = {
    "time",
    "random",
    "os",
    "secrets",
    "datetime",
    "socket",
    "io",
    "pathlib",
    "threading",
    "asyncio",
    "uuid",
    "subprocess",
}

#: The exceptions without another base: one for each package, which its callers can catch. Private ones are exempt.
BASES = {
    "FsError",
    "FormatError",
    "Disconnected",
    "CorruptState",
    "StoreError",
    "MetaserverError",
    "ReplicationError",
    "ClientError",
    "BenchError",
    "HarnessError",
    "ImageError",
}

VAGUE = {"utils", "util", "common", "helpers", "helper", "misc"}
FUNCTION_LINES_MAX = 70
MODULE_LINES_MAX = 800


def relative(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def imports(tree: ast.Module) -> set[str]:
    """Every absolute module name that the file imports, wherever the import stands."""
    found: set[str] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, "relative imports hide the arrows"
            module = node.module or ""
            found.add(module)
            found |= {f"{module}.{alias.name}" for alias in node.names}
    return found


def place_of(name: str) -> str:
    """The most specific row of MAY_IMPORT that the file belongs to."""
    return max((place for place in MAY_IMPORT if name.startswith(f"{place}/")), key=len)


@pytest.mark.parametrize("path", MODULES, ids=relative)
def test_imports_follow_the_arrows(path: Path) -> None:
    name = relative(path)
    place = place_of(name)
    allowed = MAY_IMPORT[place] | {place.replace("/", ".")}
    for module in imports(ast.parse(path.read_text())):
        top = module.split(".")[0]
        if top in (*PACKAGES, *TOOLS):
            assert any(module == a or module.startswith(f"{a}.") for a in allowed), f"{name} may not import {module}"
        if top in ONLY_IN:
            assert name.startswith(ONLY_IN[top]), f"{name} may not import {module}"
        assert top != "pickle", f"{name}: no pickle"


@pytest.mark.parametrize("path", [p for p in MODULES if relative(p).startswith("keelfs/core/")], ids=relative)
def test_the_state_machine_is_pure(path: Path) -> None:
    for module in imports(ast.parse(path.read_text())):
        top = module.split(".")[0]
        assert top in sys.stdlib_module_names or module.startswith(("keelfs.core", "keelfs.base.errors")), module
        assert top not in IMPURE, f"the state machine may not import {top}"


def faults_of_shape(path: Path) -> Iterator[str]:
    text = path.read_text()
    tree = ast.parse(text)
    if path.stem in VAGUE:
        yield "name the noun it owns"
    if not ast.get_docstring(tree):
        yield "does not say what it owns"
    if len(text.splitlines()) > MODULE_LINES_MAX:
        yield "holds more than one noun"
    # It loses a cancellation that comes with the result (Python 3.11, gh-86296): a task that is to end goes on.
    if "asyncio.wait_for(" in text:
        yield "use asyncio.timeout"
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            lines = (node.end_lineno or node.lineno) - node.lineno + 1
            if lines > FUNCTION_LINES_MAX:
                yield f"{node.name} is {lines} lines long"


def test_files_and_functions_keep_their_shape() -> None:
    assert [f"{relative(path)}: {fault}" for path in MODULES for fault in faults_of_shape(path)] == []


def test_each_package_has_one_base_for_its_exceptions() -> None:
    classes = [node for path in MODULES for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.ClassDef)]
    roots = {node.name for node in classes if {"Exception", "ValueError"} & {ast.unparse(base) for base in node.bases}}
    assert {name for name in roots if not name.startswith("_")} == BASES


def test_no_two_test_files_have_one_name() -> None:
    """pytest cannot collect both in one run."""
    names = [path.name for path in (ROOT / "tests").rglob("test_*.py")]
    assert {name for name in names if names.count(name) > 1} == set()


def lines_with(pattern: str, *places: str) -> list[str]:
    """The lines of the repository that match a Perl regular expression, as FILE:LINE:TEXT. `places` are git's pathspecs."""
    if not (ROOT / ".git").exists():
        pytest.skip("needs a clone")
    command = ["git", "-c", f"safe.directory={ROOT}", "grep", "--untracked", "-InP", pattern, "--", *places]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode in (0, 1), done.stderr
    return done.stdout.splitlines()


def test_nothing_names_a_private_machine() -> None:
    """No file names the place of this clone, a package index, or a package's address."""
    if len(ROOT.parts) > 2:  # a place such as /src is part of many paths
        assert lines_with(rf"(?<![\w.]){re.escape(str(ROOT))}\b") == []
    assert lines_with(r"\w://[\w./-]+(/simple\b|\.whl\b)") == []
    assert lines_with("://", "*.lock") == []


def test_no_test_drops_the_caches_of_the_machine() -> None:
    """That slows down all other tests. Use tests/kernel_caches.py or posix_fadvise."""
    assert lines_with(r"drop_caches", "tests", f":!{relative(Path(__file__))}") == []


#: The last two run in a container, where they cannot import the first.
MAY_SLEEP = {"tests/waiting.py", "tests/kubernetes/harness/node_init.py", "tests/kubernetes/training_loop.py"}


def test_no_test_sleeps() -> None:
    """A sleep is too long on an idle machine and too short on a busy one. Use tests/waiting.py."""
    files = {line.partition(":")[0] for line in lines_with(r"sleep\(", "tests/*.py")} - MAY_SLEEP
    sleeps = [
        f"{name}:{node.lineno}"
        for name in sorted(files)
        for node in ast.walk(ast.parse((ROOT / name).read_text()))
        if isinstance(node, ast.Call) and re.match(r"(time\.|asyncio\.)?sleep\((?!0[,)])", ast.unparse(node))
    ]
    assert sleeps == []
