"""The check of .proto files finds each kind of incompatible change, and allows the others."""

from __future__ import annotations

from pathlib import Path

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from grpc_tools import protoc

from tests.formats.proto_changes import breaking_changes

ORIGINAL = """
syntax = "proto3";
package test;
service Files { rpc Open(Public) returns (Public); rpc Sync(Frame) returns (Frame); }
message Public { Owner owner = 1; oneof place { string path = 2; } }
message Owner { uint32 uid = 1; Role role = 2; }
enum Role { NOBODY = 0; ADMIN = 1; }
message Frame {
  uint64 first = 1; uint64 last = 2; Part part = 3; Color color = 4; map<string, sint32> counts = 5;
  oneof op { bool read = 6; bool write = 7; }
  reserved 9;
}
message Part { bytes data = 1; }
enum Color { RED = 0; BLUE = 1; reserved 5; }
message Stored { fixed64 ino = 1; }
"""


def problems_after(directory: Path, edits: dict[str, str]) -> list[str]:
    def compiled(text: str) -> FileDescriptorSet:
        (directory / "test.proto").write_text(text)
        assert protoc.main(["protoc", f"-I{directory}", f"-o{directory}/descriptors", "test.proto"]) == 0
        return FileDescriptorSet.FromString((directory / "descriptors").read_bytes())

    edited = ORIGINAL
    for old, new in edits.items():
        assert old in edited
        edited = edited.replace(old, new)
    return breaking_changes(compiled(ORIGINAL), compiled(edited), {"Files.Open"})


@pytest.mark.parametrize(
    ("edits", "problem"),
    [
        ({"last = 2;": "last = 8; reserved 2;"}, "Frame.last: the number"),
        ({"first = 1": "first = 2", "last = 2": "last = 1"}, "Frame.first: the number"),
        ({"uint64 last": "fixed64 last"}, "Frame.last: the type"),
        ({"sint32": "int32"}, "CountsEntry.value: the type"),
        ({"fixed64 ino": "uint64 ino"}, "Stored.ino: the type"),
        ({"Part part": "Stored part"}, "Part.data: the type"),
        ({"Part": "Piece", "bytes data": "string data"}, "Part.data: the type"),
        ({"uint64 last": "repeated uint64 last"}, "Frame.last: the cardinality"),
        ({"uint64 last": "optional uint64 last"}, "Frame.last: the cardinality"),
        ({"bool write = 7; }": "} bool write = 7;"}, "Frame.write: the oneof"),
        ({"bool write": "} oneof other { bool write"}, "Frame.write: the oneof"),
        ({"uint64 last = 2;": ""}, "Frame.last: removed without"),
        ({"reserved 9;": "bool again = 9;"}, "Frame: the reserved number 9"),
        ({"BLUE = 1": "BLUE = 2"}, "Color.BLUE: the number"),
        ({"BLUE = 1;": ""}, "Color.BLUE: removed without"),
        ({"reserved 5;": "GREEN = 5;"}, "Color: the reserved number 5"),
        ({"Stored { fixed64": "Other { string"}, "Stored: the type was removed"),
        ({"rpc Sync": "rpc Flush"}, "Files.Sync: the call was removed"),
        ({"package test": "package other"}, "Files.Sync: the call was removed"),
        ({"returns (Frame)": "returns (stream Frame)"}, "Files.Sync: the streaming"),
        ({"Sync(Frame)": "Sync(Part)"}, "Frame.first: the type"),
        ({"uid": "user"}, "Owner.uid: a public name"),
        ({"uint32 uid = 1;": "reserved 1;"}, "Owner.uid: a public name"),
        ({"uid = 1": 'uid = 1 [json_name = "user"]'}, "Owner.uid: the JSON name"),
        ({"ADMIN": "ROOT"}, "Role.ADMIN: a public name"),
        ({"Owner": "User"}, "Owner: the type was replaced"),
        ({"oneof place": "oneof location"}, "Public.path: the oneof"),
    ],
)
def test_an_incompatible_proto_change_is_detected(tmp_path: Path, edits: dict[str, str], problem: str) -> None:
    assert problem in "\n".join(problems_after(tmp_path, edits))


@pytest.mark.parametrize(
    "edits",
    [
        {"reserved 9;": "reserved 9; bool added = 10;", "bool read": "bool trim = 8; bool read"},
        {"ADMIN = 1;": "ADMIN = 1; GUEST = 2;", "uid = 1;": "uid = 1; uint32 gid = 3;"},
        {"rpc Sync": "rpc Flush(Part) returns (Part); rpc Sync"},
        {"Part part = 3;": "reserved 3;", "message Part { bytes data = 1; }": "", "BLUE = 1;": "reserved 1;"},
        {"last": "end", "BLUE": "NAVY", "oneof op": "oneof kind", "counts": "totals"},
        {"Part": "Piece", "Color": "Hue", "Frame": "Packet", "Stored": "Saved"},
    ],
)
def test_a_compatible_proto_change_is_allowed(tmp_path: Path, edits: dict[str, str]) -> None:
    assert problems_after(tmp_path, edits) == []
