"""Checks the table in upstream_methods.py against the installed pysyncobj, upstream.py, and the code that actually runs."""

from __future__ import annotations

import ast
import hashlib
import importlib.metadata
import inspect
import re
import sys
from pathlib import Path
from types import FrameType
from typing import Any

import pysyncobj.syncobj
import pysyncobj.transport
import pytest
from pysyncobj import SyncObj
from pysyncobj.transport import Transport

from keelfs.raft import membership as members
from keelfs.raft.consensus.messages import Append
from keelfs.raft.consensus.node import RaftNode
from keelfs.raft.consensus.upstream import CANDIDATE, FOLLOWER, LEADER, CallbackTransport, Upstream
from keelfs.raft.log.wal import PAYLOAD_MAX
from tests.unit.raft.consensus.upstream_methods import FIELDS, HARMLESS, PRIVATE, VERSION, Private
from tests.unit.raft.node_harness import Lab, leading

ROOT = Path(__file__).resolve().parents[4]
CLASSES = {"SyncObj": SyncObj, "Transport": Transport}
OURS = {"SyncObj": Upstream, "Transport": CallbackTransport}
OF_CLASS = {name: [row for row in PRIVATE if row.name.startswith(f"{name}.")] for name in CLASSES}


def source_of(row: Private) -> Any:
    method = CLASSES[row.name.partition(".")[0]].__dict__[row.attribute]
    return method.fget if isinstance(method, property) else method


def methods(cls: type) -> set[str]:
    """Functions and properties that the class itself defines."""
    return {name for name, value in vars(cls).items() if callable(value) or isinstance(value, property)}


def mangled(name: str) -> str:
    return f"_SyncObj{name}"


def test_the_pysyncobj_version_is_the_reviewed_one() -> None:
    assert importlib.metadata.version("pysyncobj") == VERSION
    assert f'"pysyncobj=={VERSION}"' in (ROOT / "pyproject.toml").read_text()


@pytest.mark.full
@pytest.mark.parametrize("row", PRIVATE, ids=lambda row: row.name)
def test_each_pysyncobj_method_matches_its_reviewed_hash(row: Private) -> None:
    digest = hashlib.sha256(inspect.getsource(source_of(row)).encode()).hexdigest()
    assert digest[:16] == row.source, f"{row.name} has changed: read it, and what rests on it, before this hash"


def test_each_pysyncobj_method_has_one_valid_table_row() -> None:
    assert len({row.name for row in PRIVATE}) == len(PRIVATE)
    assert {row.use for row in PRIVATE} == {"kept", "replaced", "shut"}
    for row in PRIVATE:
        assert (ROOT / row.where.partition(":")[0]).is_file(), row
        assert all(hazard in {f"E{number}" for number in range(1, 23)} for hazard in row.hazards), row


def test_every_syncobj_method_is_listed_as_reviewed_or_read_only() -> None:
    """Each method is either in the table or in the list of read-only methods, and neither names a nonexistent method."""
    rows = {row.attribute for row in OF_CLASS["SyncObj"]}
    assert not rows & HARMLESS
    assert methods(SyncObj) == rows | HARMLESS


def test_the_table_of_pysyncobj_methods_matches_the_actual_overrides() -> None:
    for name in ("SyncObj", "Transport"):
        upstream, ours = CLASSES[name], vars(OURS[name])
        uses = {row.attribute: row.use for row in OF_CLASS[name]}
        for method in methods(upstream):
            if method in ours and method != "__init__":
                shut = ours[method] is vars(Upstream)["_shut"]
                assert uses[method] == ("shut" if shut else "replaced"), method
            else:
                assert uses.get(method, "kept") == "kept", method


def test_subclasses_of_upstream_override_no_syncobj_methods() -> None:
    """elections.py, replication.py and node.py use only the names that upstream.py provides."""
    for cls in RaftNode.__mro__[: RaftNode.__mro__.index(Upstream)]:
        assert not methods(cls) & methods(SyncObj) - {"__init__"}, cls


def test_disabled_pysyncobj_methods_raise() -> None:
    node = Lab(1).node
    for row in OF_CLASS["SyncObj"]:
        if row.use == "shut":
            with pytest.raises(RuntimeError, match="replaced"):
                getattr(node, row.attribute)(1, callback=None)


@pytest.mark.full
def test_private_syncobj_names_are_listed_and_used_only_in_upstream_py() -> None:
    listed = {mangled(name) for name in FIELDS} | {row.attribute for row in OF_CLASS["SyncObj"]}
    used: set[str] = set()
    for path in sorted((ROOT / "raft").rglob("*.py")):
        tree = ast.parse(path.read_text())
        names = {node.attr for node in ast.walk(tree) if isinstance(node, ast.Attribute)}
        names |= {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}
        names |= {node.name for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)}
        names |= {node.value for node in ast.walk(tree) if isinstance(node, ast.Constant) and isinstance(node.value, str)}
        private_names = {name for name in names if name.startswith("_SyncObj__")}
        assert not private_names or path.name == "upstream.py", (path.name, private_names)
        assert private_names <= listed, private_names - listed
        used |= private_names
    assert {mangled(name) for name in FIELDS} <= used


def test_the_role_constants_match_those_of_pysyncobj() -> None:
    states = pysyncobj.syncobj._RAFT_STATE
    assert (FOLLOWER, CANDIDATE, LEADER) == (states.FOLLOWER, states.CANDIDATE, states.LEADER)


@pytest.mark.full
def test_a_node_calls_exactly_the_pysyncobj_methods_that_are_listed_as_kept() -> None:
    """Exercise a node while a profiler records every pysyncobj function that is entered."""
    files = {pysyncobj.syncobj.__file__: "SyncObj", pysyncobj.transport.__file__: "Transport"}
    entered: set[str] = set()

    def watch(frame: FrameType, event: str, _: object) -> None:
        owner, _, name = frame.f_code.co_qualname.partition(".")
        if event == "call" and files.get(frame.f_code.co_filename) == owner and "<" not in name:
            entered.add(f"{owner}.{name}")

    sys.setprofile(watch)
    try:
        _exercise_node()
    finally:
        sys.setprofile(None)
    kept = {row.name for row in PRIVATE if row.use == "kept"}
    # The constructor inspects every attribute to find replicated methods, which evaluates the properties.
    properties = {f"SyncObj.{name}" for name in HARMLESS if isinstance(vars(SyncObj)[name], property)}
    assert entered - properties <= kept
    assert kept - entered == set(), "called kept, and not used"


def _exercise_node() -> None:
    lab = leading(1, 1, learners="n4")
    lab.node.propose(bytes(PAYLOAD_MAX), "large")
    lab.node.read("read")
    lab.node.change(lambda now: members.remove(now, "n4"), "change")
    lab.flush()
    lab.ack("n2", "n3")
    lab.apply_all()
    lab.node.transfer("n2", "transfer")
    lab.node.trim(3)
    lab.receive("n2", Append(9, 3, lab.raft_log.term_at(3), 3, 0))
    lab.node.disconnected("n2")
    lab.pass_time(3.0)
    lab.restart()
    lab.pass_time(3.0)
    lab.node.doTick()


def test_the_raft_document_lists_every_hazard_with_its_tests() -> None:
    """Each hazard has a row, which names its simulator test if there is one."""
    text = (ROOT / "docs" / "internals/raft.md").read_text()
    rows = {number: next(line for line in text.splitlines() if line.startswith(f"| E{number} |")) for number in range(1, 23)}
    schedules = (ROOT / "tests" / "sim" / "test_sim_hazards.py").read_text()
    for number in {int(digits) for digits in re.findall(r"^def test_e(\d+)_", schedules, re.MULTILINE)}:
        assert "`tests/sim/test_sim_hazards.py:test_e" in rows[number], number
