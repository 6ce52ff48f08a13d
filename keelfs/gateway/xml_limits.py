"""Rejects XML that would be disproportionately expensive to parse, before a parser builds its tree."""

from __future__ import annotations

from typing import Final
from xml.parsers import expat

NODES_MAX: Final = 100_000  # elements and attributes; the completion of an upload has up to 10,000 parts
DEPTH_MAX: Final = 32  # ElementTree writes a tree by recursion
NAMESPACE_MAX: Final = 256  # a parser copies the namespace into each name


def require_within_limits(xml: bytes | str) -> None:
    """Raise ValueError if XML is malformed, has a DOCTYPE, or exceeds the limits on nodes, depth and namespaces."""
    nodes = depth = 0

    def start(_: str, attributes: dict[str, str]) -> None:
        nonlocal nodes, depth
        nodes, depth = nodes + 1 + len(attributes), depth + 1
        if nodes > NODES_MAX or depth > DEPTH_MAX:
            raise ValueError(f"it has more than {NODES_MAX} elements and attributes, or more than {DEPTH_MAX} levels")
        if any(name.startswith("xmlns") and len(value) > NAMESPACE_MAX for name, value in attributes.items()):
            raise ValueError(f"a namespace has more than {NAMESPACE_MAX} characters")

    def end(_: str) -> None:
        nonlocal depth
        depth -= 1

    def doctype(*_: object) -> None:
        raise ValueError("it has a DOCTYPE")  # only there can entities be declared

    parser = expat.ParserCreate()  # it does not expand namespaces
    parser.StartElementHandler, parser.EndElementHandler, parser.StartDoctypeDeclHandler = start, end, doctype
    try:
        parser.Parse(xml, True)
    except (expat.ExpatError, LookupError) as error:  # LookupError: an unknown encoding
        raise ValueError(str(error)) from error
