"""Our .proto files have one commented declaration to a line, and number their fields in order."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import pytest

from tests.kit.repository import ROOT

#: csi.proto is an excerpt of the CSI specification.
FILES = sorted(path for path in (ROOT / "protos").glob("*.proto") if path.name != "csi.proto")


def reserved_numbers(code: str) -> Iterator[int]:
    for first, last in re.findall(r"\b(\d+)(?: to (\d+))?", code):
        yield from range(int(first), int(last or first) + 1)


def problems(text: str) -> Iterator[str]:
    """Yield the style violations in a .proto file.

    A oneof may gain fields later, so its order is checked separately from that of its message.
    """
    blocks: list[tuple[str, list[int], list[int], list[int]]] = []  # the heading; its own, oneof and reserved numbers
    for above, line in pairwise(["", *map(str.strip, text.splitlines())]):
        code = line.partition("//")[0].strip()
        if re.search(r"[;{].", re.sub(r'".*?"', "", code).removesuffix("{}")):
            yield f"not alone on its line: {code}"
            return
        number = re.search(r"= *(\d+)", code)
        if (number or re.match(r"(message|enum|service|rpc) ", code)) and not above.startswith("//"):
            yield f"no comment above: {code}"
        if number:
            blocks[-1][1].append(int(number[1]))
        elif code.startswith("reserved "):
            blocks[-1][3].extend(reserved_numbers(code))
        elif code.endswith("{"):
            blocks.append((code, [], [], []))
        elif code == "}":
            heading, own, in_oneofs, reserved = blocks.pop()
            if own != sorted(own):
                yield f"out of order: {heading}"
            if heading.startswith("oneof "):
                blocks[-1][2].extend(own)
            elif heading.startswith("message "):
                used = own + in_oneofs
                if set(range(1, max(used, default=0))) - {*used, *reserved}:
                    yield f"a number is neither used nor reserved: {heading}"


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.name)
def test_proto_fields_are_commented_and_numbered_in_order(path: Path) -> None:
    assert list(problems(path.read_text())) == []


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("reserved 1, 3 to 4, 9;\n// A.\nbool a = 2;\noneof kind {\n// B.\nbool b = 5;\n}", []),
        ("// A.\nbool a = 1; bool b = 2;", ["not alone on its line"]),
        ("bool a = 1;", ["no comment above"]),
        ("// A.\nbool a = 2;\n// B.\nbool b = 1;", ["out of order"]),
        ("// A.\nbool a = 2;", ["a number is neither used nor reserved"]),
    ],
)
def test_each_proto_style_violation_is_detected(body: str, expected: list[str]) -> None:
    assert [problem.partition(":")[0] for problem in problems(f"// M.\nmessage M {{\n{body}\n}}")] == expected
