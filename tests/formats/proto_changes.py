"""Finds the changes of .proto files that break stored messages, or programs of another release.

Only the names of calls appear on the wire. Other names may change, unless a public call uses them, because users generate code
from those. A renamed type is matched through the fields and calls that use it, or else by its shape.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from importlib import import_module
from typing import Any

from google.protobuf.descriptor_pb2 import DescriptorProto, FieldDescriptorProto, FileDescriptorSet

from tests.kit.repository import ROOT


def current() -> FileDescriptorSet:
    """Collect the descriptors from the generated code, which `make lint` compares with the .proto files."""
    descriptors = FileDescriptorSet()
    for path in sorted(ROOT.glob("protos/*.proto")):
        import_module(f"keelfs.protos.{path.stem}_pb2").DESCRIPTOR.CopyToProto(descriptors.file.add())
    return descriptors


def breaking_changes(old: FileDescriptorSet, new: FileDescriptorSet, public: Collection[str]) -> list[str]:
    """Describe each incompatible change. `public` lists the public calls as Service.Method."""
    old_types, new_types, new_calls = _types(old), _types(new), _calls(new)
    comparison, problems = _Comparison(old_types, new_types), []
    for name, before in _calls(old).items():
        if (after := new_calls.get(name)) is None:
            problems.append(f"{name}: the call was removed")
            continue
        if (before.client_streaming, before.server_streaming) != (after.client_streaming, after.server_streaming):
            problems.append(f"{name}: the streaming has changed")
        is_public = ".".join(name.split(".")[-2:]) in public
        problems += comparison.of_types(before.input_type, after.input_type, is_public)
        problems += comparison.of_types(before.output_type, after.output_type, is_public)
    for name in old_types.keys() & new_types.keys():
        problems += comparison.of_types(name, name)
    referenced_types = {field.type_name for message in old_types.values() for field in getattr(message, "field", ())}
    for name in old_types.keys() - referenced_types - {name for name, *_ in comparison.visited}:
        if all(any(_Comparison(old_types, new_types).of_types(name, added)) for added in new_types.keys() - old_types.keys()):
            problems.append(f"{name}: the type was removed")
    return sorted(set(problems))


class _Comparison:
    def __init__(self, old_types: dict[str, Any], new_types: dict[str, Any]) -> None:
        self._old_types = old_types
        self._new_types = new_types
        self.visited: set[tuple[str, str, bool]] = set()

    def of_types(self, name: str, new_name: str, is_public: bool = False) -> Iterator[str]:
        """Compare two messages or enums, and the types that they use."""
        if (name, new_name, is_public) in self.visited:
            return
        self.visited.add((name, new_name, is_public))
        old, new = self._old_types.get(name), self._new_types.get(new_name)  # None for Google's own types
        if type(old) is not type(new) or (name != new_name and (is_public or old is None)):
            yield f"{name}: the type was replaced by {new_name}"
        elif old is not None:
            yield from self._of_members(name, old, new, is_public)

    def _of_members(self, name: str, old: Any, new: Any, is_public: bool) -> Iterator[str]:
        old_members, new_members = _members(old), _members(new)
        new_numbers = {member.name: number for number, member in new_members.items()}
        common_numbers = old_members.keys() & new_members.keys()
        yield from (f"{name}: the reserved number {number} is used" for number in new_members if _is_reserved(old, number))
        for number, before in old_members.items():
            member_name, after = f"{name}.{before.name}", new_members.get(number)
            if new_numbers.get(before.name, number) != number:
                yield f"{member_name}: the number has changed"
            elif is_public and before.name not in new_numbers:
                yield f"{member_name}: a public name was changed or removed"
            elif after is None and not _is_reserved(new, number):
                yield f"{member_name}: removed without `reserved {number};`"
            elif isinstance(after, FieldDescriptorProto):
                old_traits, new_traits = (
                    _traits(old, before, common_numbers, is_public),
                    _traits(new, after, common_numbers, is_public),
                )
                yield from (
                    f"{member_name}: the {trait} has changed" for trait in old_traits if old_traits[trait] != new_traits[trait]
                )
                if before.type_name and after.type_name:
                    yield from self.of_types(before.type_name, after.type_name, is_public)


def _traits(
    message: DescriptorProto, field: FieldDescriptorProto, common_numbers: set[int], is_public: bool
) -> dict[str, object]:
    def oneof_of(member: FieldDescriptorProto) -> str:
        is_declared = member.HasField("oneof_index") and not member.proto3_optional
        return message.oneof_decl[member.oneof_index].name if is_declared else ""

    oneof = oneof_of(field)
    alternatives = oneof and common_numbers & {other.number for other in message.field if oneof_of(other) == oneof}
    return {
        "type": field.type,
        "cardinality": (field.label, field.proto3_optional),
        "oneof": (alternatives, is_public and oneof),
        "JSON name": is_public and field.json_name,
    }


def _members(descriptor: Any) -> dict[int, Any]:
    return {
        member.number: member for member in (descriptor.field if isinstance(descriptor, DescriptorProto) else descriptor.value)
    }


def _is_reserved(descriptor: Any, number: int) -> bool:
    includes_end = not isinstance(descriptor, DescriptorProto)
    return any(span.start <= number < span.end + includes_end for span in descriptor.reserved_range)


def _types(descriptors: FileDescriptorSet) -> dict[str, Any]:
    def walk(scope: str, types: list[Any]) -> Iterator[tuple[str, Any]]:
        for descriptor in types:
            yield f"{scope}.{descriptor.name}", descriptor
            if isinstance(descriptor, DescriptorProto):
                yield from walk(f"{scope}.{descriptor.name}", [*descriptor.nested_type, *descriptor.enum_type])

    return dict(pair for file in descriptors.file for pair in walk(f".{file.package}", [*file.message_type, *file.enum_type]))


def _calls(descriptors: FileDescriptorSet) -> dict[str, Any]:
    services = [(file.package, service) for file in descriptors.file for service in file.service]
    return {f".{package}.{service.name}.{method.name}": method for package, service in services for method in service.method}
