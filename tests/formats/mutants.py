"""Reverses the byte order at each place in the code of stored formats, and reports the mutants that the examples miss.

    python -m tests.formats.mutants [PREFIX...]

A *site* is a use of `struct`, `to_bytes` or `from_bytes`. Each counts as stored unless it is EXEMPT, so new ones are noticed.
All sites of a module are also reversed together, because its writers and readers then still agree with each other.
The product is imported once, with a switch at each site. A mutant is a fork that runs only the readers that reach its sites.
"""

from __future__ import annotations

import ast
import builtins
import os
import re
import struct
import sys
import tempfile
from collections.abc import Callable, Collection
from functools import cache, partial
from importlib import import_module
from importlib.machinery import SourceFileLoader
from itertools import chain
from pathlib import Path
from types import CodeType, SimpleNamespace
from typing import Any

from tests.kit.forks import Fork
from tests.kit.repository import ROOT

#: Name prefixes of the sites that are not mutated, grouped by the reason.
EXEMPT = {
    "memory, temporary files, protocols, the kernel's structures, and the disk cache": (
        *(f"fuseclient/kernel/{name}.py" for name in ("file_attributes", "owners", "protocol", "replies")),
        *(f"fuseclient/passthrough/{name}.py" for name in ("broker", "copy_file")),
        *("fuseclient/takeover/driver.py", "fuseclient/takeover/holder.py"),
        *("keelfs/client/", "raft/peer/peer_wire.py", "raft/peer/peer_connection.py"),
        *(f"keelfs/{folder}/" for folder in ("admin/doctor", "admin/fsck", "admin/mounting", "base", "fsspec", "gateway")),
        *(f"metaserver/{folder}/" for folder in ("port", "serving", "session")),
        *("keelfs/objects/garbage.py", "protos/attr_layout.py:STAMPED:", "protos/framing.py"),
        *("metaserver/copy_guard.py:_STATX", "metaserver/copy_guard.py:_BTRFS_INFO"),
        *("metaserver/data/cache_groups.py", "metaserver/mirror/source_holds.py"),
        *("metaserver/replica/state_reader.py", "metaserver/store/spool.py", "metaserver/admin/forwarding.py"),
    ),
    "readers store these, and tests/unit/test_changes.py has an example": ("keelfs/protocol/cursors.py",),
    "Linux defines these": ("protos/attr_layout.py:ACL_IDS:", "keelfs/objects/cloud/plain_socket.py:_TIMEVAL:"),
    "S3 and Google Cloud Storage define this header": ("keelfs/objects/checksummed.py:crc32c_text:",),
    "protobuf defines the fixed64 that this searches for": ("metaserver/changelog/parts.py:encoded_inode:",),
    "LMDB defines these": ("metaserver/store/page_walk.py",),
    "both orders give the same bytes": (
        *("keelfs/objects/inline.py:_FOOTER:", "keelfs/core/cluster/catalog.py:decode_group:"),
        *("keelfs/core/lock/locks.py:owners:", "fuseclient/takeover/tree_notes.py:_BITMAP:"),
    ),
    "these only look up or read a record, whose layout another site defines": (
        *(f"keelfs/core/codec.py:{name}:" for name in ("_file_unpack", "decode_inodes", "inode_parent", "parent_of_account")),
        *("keelfs/core/cluster/move_keys.py:changes:", "keelfs/core/inode/use_pages.py:day_of:", "keelfs/core/invariants/"),
        *("keelfs/core/repair/snapshots.py:_versions_prefix:", "keelfs/core/snapshots/view.py:get:"),
        *("keelfs/core/space/budgets.py:volume_of:", "keelfs/core/volumes.py:narrowed:"),
        *("metaserver/background/overhead.py", "raft/log/segment.py:records_after:"),
    ),
}

_STRUCT_CALLS = ("pack", "pack_into", "unpack", "unpack_from", "iter_unpack")
_reversed: set[str] = set()
_reached: set[str] = set()


def _switch(site: str, function: Any) -> Callable[..., Any]:
    """Wrap a function so that it uses the other byte order while its site is reversed."""

    def new_struct(layout: str) -> SimpleNamespace:
        methods = {name: partial(_switch(site, getattr(struct, name)), layout) for name in _STRUCT_CALLS}
        return SimpleNamespace(format=layout, size=struct.calcsize(layout), **methods)

    def with_layout(layout: str, *arguments: Any, **options: Any) -> Any:
        _reached.add(site)
        if site in _reversed:
            layout = ("<" if layout[0] in ">!" else ">") + layout.lstrip("<>!=@")
        return function(layout, *arguments, **options)

    def with_order(argument: Any, byteorder: str = "big", **options: Any) -> Any:
        _reached.add(site)
        return function(argument, "big" if (byteorder == "big") != (site in _reversed) else "little", **options)

    if function is struct.Struct:
        return new_struct
    return with_layout if function.__name__ in _STRUCT_CALLS else with_order


class _Switches(ast.NodeTransformer):
    """Puts a switch at each site of a module. A site is named PATH:DEFINITION:LINE:COLUMN:FUNCTION."""

    def __init__(self, path: Path) -> None:
        self.sites: list[str] = []
        self.tree = ast.parse(path.read_text())
        bodies = (node.body if isinstance(node, ast.ClassDef) else [node] for node in self.tree.body)
        for statement in chain.from_iterable(bodies):
            names = (node.id for node in ast.walk(statement) if isinstance(node, ast.Name))
            self._scope = f"{path.relative_to(ROOT)}:{getattr(statement, 'name', None) or next(names, '')}"
            self.visit(statement)

    def visit_ImportFrom(self, node: ast.ImportFrom) -> ast.AST:
        assert node.module != "struct", f"{self._scope} hides its sites; use `import struct`"
        return node

    def visit_Attribute(self, node: ast.Attribute) -> ast.AST:
        self.generic_visit(node)
        is_struct = getattr(node.value, "id", "") == "struct" and node.attr in ("Struct", *_STRUCT_CALLS)
        if not is_struct and node.attr not in ("to_bytes", "from_bytes"):
            return node
        self.sites.append(site := f"{self._scope}:{node.lineno}:{node.end_col_offset}:{node.attr}")
        call = ast.Call(ast.Name("byte_order_switch", ast.Load()), [ast.Constant(site), node], [])
        return node if _is_exempt(site) else ast.fix_missing_locations(ast.copy_location(call, node))

    def visit_arg(self, node: ast.arg) -> ast.AST:
        return node  # skip annotations, which are not sites


def _is_exempt(site: str) -> bool:
    return any(site.startswith(prefixes) for prefixes in EXEMPT.values())


def _install_switches() -> list[str]:
    """Make later imports load the product with switches, and return their sites."""
    assert "keelfs" not in sys.modules
    paths = [path for top in ("keelfs", "fuseclient", "metaserver", "protos", "raft") for path in (ROOT / top).rglob("*.py")]
    modules = {path: _Switches(path) for path in paths if re.search(r"\bstruct\b|\.(to|from)_bytes", path.read_text())}
    get_code = SourceFileLoader.get_code

    def get_switched_code(loader: SourceFileLoader, name: str) -> CodeType | None:
        module = modules.get(Path(loader.path).resolve())
        return compile(module.tree, loader.path, "exec", dont_inherit=True) if module else get_code(loader, name)

    SourceFileLoader.get_code = get_switched_code
    builtins.byte_order_switch = _switch
    sites = sorted(site for module in modules.values() for site in module.sites)
    unused = [prefix for group in EXEMPT.values() for prefix in group if not any(site.startswith(prefix) for site in sites)]
    assert not unused, f"remove {unused} from EXEMPT"
    return [site for site in sites if not _is_exempt(site)]


@cache
def _sites_reached_by(check: Callable[[], None]) -> set[str]:
    """Run a check without a mutation. It must pass, or its later failures would prove nothing."""

    def run() -> list[list[str]]:
        _reached.clear()
        check()
        return [list(_reached), [name for name in sys.modules if name.startswith("keelfs.")]]

    sites, modules = Fork(run).result()
    for name in modules:  # otherwise each mutant would import them again
        import_module(name)
    return set(sites)


def _fails(check: Callable[[], None], sites: Collection[str]) -> bool:
    def run() -> None:
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
        _reversed.update(sites)
        check()

    return Fork(run).wait()[0] != 0


def main(*prefixes: str) -> int:
    sites = [site for site in _install_switches() if site.startswith(prefixes or "")]
    import keelfs.metaserver  # noqa: F401  # first, because it sets gRPC up as in a server
    from tests.formats import examples

    readers = [partial(examples.check, examples.releases()[-1], example) for example in examples.READERS]
    mutants = {site: {site} for site in sites}
    for path in sorted({site.partition(":")[0] for site in sites}):
        mutants[path] = {site for site in sites if site.startswith(path)}
    missed = 0
    for name, mutant in mutants.items():
        # Stored examples cannot reveal a change that affects only a writer. The round trip does, because the writer's output no
        # longer matches the reader.
        checks = [*readers, examples.check_round_trip] if name.endswith((":to_bytes", ":pack")) else readers
        if not any(_fails(check, mutant) for check in checks if mutant & _sites_reached_by(check)):
            missed += 1
            print(f"{name}: no example notices another byte order; add one, or a reason to EXEMPT", flush=True)
    print(f"{len(mutants) - missed} of {len(mutants)} mutants were noticed")
    return 1 if missed or not mutants else 0


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as tempfile.tempdir:  # a mutant may crash, and leave its files
        sys.exit(main(*sys.argv[1:]))
