"""Each field of a FUSE request is either read by the driver, or explained in codec.py. Ignored fields have corrupted files."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

from keelfs.fuseclient.kernel import codec

CODEC = Path(codec.__file__)


def declared_fields() -> dict[tuple[str, str], bool]:
    """Map each request type and field to whether a comment calls it unused. The header is unpacked by position instead."""
    source = CODEC.read_text()
    lines = source.splitlines()
    return {
        (request.name, ast.unparse(field.target)): "# unused: " in lines[field.lineno - 1]
        for request in ast.parse(source).body
        if isinstance(request, ast.ClassDef) and request.name != "Header"
        for field in request.body
        if isinstance(field, ast.AnnAssign)
    }


def typed_names(function: ast.AST) -> Iterator[tuple[str, str]]:
    """Yield the names in a function with their types, as far as annotations and isinstance show them."""
    for node in ast.walk(function):
        match node:
            case ast.arg(name, ast.expr() as types) | ast.AnnAssign(ast.Name(name), types):
                pass
            case ast.Call(ast.Name("isinstance"), [ast.Name(name), types]):
                pass
            case _:
                continue
        yield from ((name, type_name.removeprefix("codec.")) for type_name in ast.unparse(types).split(" | "))


def read_fields() -> set[tuple[str, str]]:
    """Return the request types and fields that some function of the driver reads."""
    nodes = [node for path in CODEC.parent.glob("*.py") for node in ast.walk(ast.parse(path.read_text()))]
    scopes = [(node, set(typed_names(node))) for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    scopes += [(node, {("self", node.name)}) for node in nodes if isinstance(node, ast.ClassDef)]
    return {
        (type_name, node.attr)
        for scope, names in scopes
        for node in ast.walk(scope)
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name)
        for name, type_name in names
        if name == node.value.id
    }


def test_exactly_the_fields_that_nothing_reads_are_marked_as_unused() -> None:
    declared = declared_fields()
    assert {field for field, is_unused in declared.items() if is_unused} == declared.keys() - read_fields()
