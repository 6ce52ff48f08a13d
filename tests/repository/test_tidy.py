"""Style checks: the size and form of modules and functions, and forbidden references. import-linter checks the imports."""

from __future__ import annotations

import ast
import functools
import re
import runpy
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.kit.repository import ROOT, lines_with

PACKAGES = ("keelfs", "metaserver", "raft", "protos", "fuseclient")
TOOLS = ("bench", "jepsen")  # the product must not import these
MODULES = sorted(
    path
    for package in (*PACKAGES, *TOOLS)
    for path in (ROOT / package).rglob("*.py")
    if "_pb2" not in path.name and "__pycache__" not in path.parts
)

#: The root exception classes: one for each package, which its callers can catch. Private classes are exempt.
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
}

VAGUE = {"utils", "util", "common", "helpers", "helper", "misc"}
#: Comments and docstrings do not count, so that these limits never discourage an explanation.
FUNCTION_LINES_MAX = 70
MODULE_LINES_MAX = 800


def relative(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """Like ast.walk, but it skips expressions, which are most of the nodes and contain no statement."""
    yield node
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.expr):
            yield from statements(child)


def code_lines(text: str, nodes: list[ast.AST]) -> set[int]:
    """Return the numbers of the lines that are neither a comment nor part of a docstring."""
    numbers = {number for number, line in enumerate(text.splitlines(), 1) if not line.lstrip().startswith("#")}
    for node in nodes:
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            numbers.difference_update(line_range(node))
    return numbers


def line_range(node: ast.stmt) -> range:
    return range(node.lineno, (node.end_lineno or node.lineno) + 1)


def style_violations(path: Path, text: str, tree: ast.Module, nodes: list[ast.AST]) -> Iterator[str]:
    if path.stem in VAGUE:
        yield "has a vague name; name it after its subject"
    if not ast.get_docstring(tree):
        yield "has no docstring"
    code = code_lines(text, nodes)
    if len(code) > MODULE_LINES_MAX:
        yield "is too long; split it by subject"
    if "asyncio.wait_for(" in text:
        yield "use asyncio.timeout"
    for node in nodes:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            lines = len(code.intersection(line_range(node)))
            if lines > FUNCTION_LINES_MAX:
                yield f"{node.name} is {lines} lines long"


@functools.cache
def survey() -> tuple[list[str], set[str]]:
    """Parse each module once. Return the style violations, and the exception classes that have no KeelFS base class."""
    faults, roots = [], set()
    for path in MODULES:
        tree = ast.parse(text := path.read_text())
        nodes = list(statements(tree))
        faults += [f"{relative(path)}: {fault}" for fault in style_violations(path, text, tree, nodes)]
        classes = [node for node in nodes if isinstance(node, ast.ClassDef)]
        roots |= {node.name for node in classes if {"Exception", "ValueError"} & {ast.unparse(base) for base in node.bases}}
    return faults, roots


def test_modules_and_functions_follow_the_style_rules() -> None:
    faults, _ = survey()
    assert faults == []


def test_each_package_has_one_base_for_its_exceptions() -> None:
    _, roots = survey()
    assert {name for name in roots if not name.startswith("_")} == BASES


def test_the_state_machine_imports_no_third_party_library() -> None:
    """Replicas must compute the same state, whatever is installed. import-linter can only forbid libraries by name."""
    nodes = [node for path in (ROOT / "keelfs/core").rglob("*.py") for node in statements(ast.parse(path.read_text()))]
    modules = {alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names}
    modules |= {node.module or "" for node in nodes if isinstance(node, ast.ImportFrom)}
    assert {module.partition(".")[0] for module in modules} - sys.stdlib_module_names == {"keelfs"}


@pytest.mark.parametrize("package", PACKAGES[1:])
def test_a_top_level_folder_is_imported_only_below_keelfs(package: str) -> None:
    """Otherwise its classes would exist twice, and `except` and `isinstance` would miss the other copy."""
    with pytest.raises(ImportError, match=f"import keelfs.{package}, not {package}"):
        runpy.run_path(str(ROOT / package / "__init__.py"), run_name=package)


def test_names_of_test_files_are_unique() -> None:
    """pytest cannot collect two files with the same name in one run."""
    names = [path.name for path in (ROOT / "tests").rglob("test_*.py")]
    assert {name for name in names if names.count(name) > 1} == set()


def test_no_test_file_is_imported() -> None:
    """Code that test files share belongs in a helper module next to them, or in tests/kit."""
    assert lines_with(r"^\s*(from|import) ([\w.]+\.)?test_|^\s*from tests[\w.]* import (.*, )?test_", "*.py") == []


def test_no_file_contains_local_paths_or_package_urls() -> None:
    """No file contains the path of this checkout, or the URL of a package index or a package."""
    if len(ROOT.parts) > 2:  # a short path such as /src occurs in many unrelated paths
        assert lines_with(rf"(?<![\w.]){re.escape(str(ROOT))}\b") == []
    assert lines_with(r"\w://[\w./-]+(/simple\b|\.whl\b)") == []
    assert lines_with("://", "*.lock") == []
    assert lines_with('"resolved"', "*/package-lock.json") == []


def test_no_test_drops_the_kernel_caches_of_the_whole_machine() -> None:
    """Dropping them slows down all other tests. Use tests/kit/real/kernel_caches.py or posix_fadvise."""
    assert lines_with(r"drop_caches|os\.sync\(", "tests", f":!{relative(Path(__file__))}") == []


#: Files that may call sleep(). Those under tests/kubernetes run in a container, where they cannot import waiting.py.
MAY_SLEEP = {"tests/kit/waiting.py", "tests/kubernetes/harness/node_init.py", "tests/kubernetes/training_loop.py"}
MAY_SLEEP |= {f"tests/kubernetes/stand_ins/{name}.py" for name in ("sidecar", "provisioner")}  # the real programs' timers
MAY_SLEEP |= {"tests/kit/real/calls_at_a_mirror.py"}  # it runs in pods too
MAY_SLEEP |= {"tests/sim/coherence/hosts.py"}  # its clock is simulated


def test_no_test_sleeps() -> None:
    """A sleep is too long on an idle machine and too short on a busy one. Use tests/kit/waiting.py."""
    files = {line.partition(":")[0] for line in lines_with(r"sleep\(", "tests/*.py")} - MAY_SLEEP
    sleeps = [
        f"{name}:{node.lineno}"
        for name in sorted(files)
        for node in ast.walk(ast.parse((ROOT / name).read_text()))
        if isinstance(node, ast.Call) and re.match(r"(time\.|asyncio\.)?sleep\((?!0[,)])", ast.unparse(node))
    ]
    assert sleeps == []


def test_the_product_does_not_use_the_global_random_generator() -> None:
    """Regression: a thread of the Python API drew jitter from the global generator, which disturbed programs that seed it."""
    product = [path for path in MODULES if not relative(path).startswith(TOOLS)]
    assert [relative(path) for path in product if re.search(r"(?<![\w.])random\.[a-z]+\b", path.read_text())] == []
