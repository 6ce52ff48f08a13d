"""The storage classes of a volume's store, and what they cost.

The built-in prices are rounded list prices in US dollars, for a region in the eastern United States. The volume's setting
`prices` replaces the price of storage, and declares classes that are not built in, such as those of a Ceph cluster.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final
from urllib.parse import parse_qsl

from keelfs.base.errors import ARCHIVE_CLASSES
from keelfs.core.settings import parse_object, prices_in

_KIB: Final = 1 << 10
_GIB: Final = 1 << 30


@dataclass(frozen=True, slots=True)
class PricedClass:
    """A storage class, and how the store bills it."""

    name: str
    price: float = 0.0  # per GiB and month
    move_price: float = 0.0  # per request that puts one object into the class
    read_price: float = 0.0  # per GiB that is read, or moved out of the class
    minimum_days: int = 0  # an object that leaves earlier is billed for this long
    minimum_bytes: int = 0  # a smaller object is billed at this size, or gains nothing from the class
    overhead_bytes: int = 0  # billed on top of each object, at this class's price

    @property
    def is_archive(self) -> bool:
        """Whether its objects must be restored before they can be read."""
        return self.name in ARCHIVE_CLASSES

    def billed_bytes(self, size: int) -> int:
        """Return the bytes that the store bills for one object of this size."""
        return max(size, self.minimum_bytes) + self.overhead_bytes

    def monthly_cost(self, size: int) -> float:
        """Return the cost of keeping one object of this size for a month."""
        return self.billed_bytes(size) * self.price / _GIB


#: The built-in classes, by the scheme of the store's URL. The first class of each cloud is its default.
_BUILT_IN: Final = {
    "s3": (
        PricedClass("STANDARD", 0.023, 5e-6),
        PricedClass("REDUCED_REDUNDANCY", 0.024, 5e-6),
        PricedClass("INTELLIGENT_TIERING", 0.0125, 5e-6, 0.0, 0, 128 * _KIB),  # the price after 30 days without a read
        PricedClass("STANDARD_IA", 0.0125, 1e-5, 0.01, 30, 128 * _KIB),
        PricedClass("ONEZONE_IA", 0.01, 1e-5, 0.01, 30, 128 * _KIB),
        PricedClass("GLACIER_IR", 0.004, 2e-5, 0.03, 90, 128 * _KIB),
        # S3 bills 32 KiB per object at the archive's price and 8 KiB at STANDARD's. `overhead_bytes` is the equivalent of both
        # at the archive's price.
        PricedClass("GLACIER", 0.0036, 3e-5, 0.01, 90, overhead_bytes=83 * _KIB),
        PricedClass("DEEP_ARCHIVE", 0.00099, 5e-5, 0.02, 180, overhead_bytes=218 * _KIB),
    ),
    "gs": (
        PricedClass("STANDARD", 0.02, 5e-6),
        PricedClass("NEARLINE", 0.01, 1e-5, 0.01, 30),
        PricedClass("COLDLINE", 0.004, 2e-5, 0.02, 90),
        PricedClass("ARCHIVE", 0.0012, 5e-5, 0.05, 365),  # despite its name, it can be read at once
    ),
    "az": (
        PricedClass("Hot", 0.018, 6.5e-6),
        PricedClass("Cool", 0.01, 1.3e-5, 0.01, 30),
        PricedClass("Cold", 0.0036, 2.3e-5, 0.03, 90),
        PricedClass("Archive", 0.002, 1.3e-5, 0.02, 180),
    ),
}
_OF_DIRECTORY: Final = (PricedClass("STANDARD"),)


@dataclass(frozen=True, slots=True)
class StoreClasses:
    """The classes of one volume's store."""

    default: PricedClass
    known: Mapping[str, PricedClass]  # by name, including the default

    @classmethod
    def of(cls, settings_json: str) -> StoreClasses:
        """Find the classes from a volume's settings. A store that is a local directory has only its default class."""
        settings = parse_object(settings_json)
        url = str(settings.get("store", ""))
        built_in = _BUILT_IN.get(url.partition(":")[0], _OF_DIRECTORY)
        default = dict(parse_qsl(url.partition("?")[2])).get("storage_class", built_in[0].name)
        by_name = {default: PricedClass(default)} | {priced.name: priced for priced in built_in}
        for name, price in prices_in(settings).items():
            if name in by_name or built_in is not _OF_DIRECTORY:
                by_name[name] = replace(by_name.get(name) or PricedClass(name), price=price)
        return cls(by_name[default], by_name)

    def named(self, name: str) -> PricedClass:
        """Return the class with this name, or the default class for "". An unknown class has the price 0."""
        return self.known.get(name) or PricedClass(name) if name else self.default

    def objection(self, name: str, *, for_new_data: bool = False) -> str:
        """Return the reason why a rule cannot use this class, or "" if it can."""
        if len(self.known) == 1:
            return "the volume's store is a directory, which has no storage classes"
        if name not in self.known:
            advice = f"choose one of {', '.join(self.known)}, or declare it with `keelfs volume set --price {name}=PRICE`"
            spellings = (f"write {known_name}" for known_name in self.known if known_name.lower() == name.lower())
            return f"the volume's store has no class {name}; {next(spellings, advice)}"
        if for_new_data and self.known[name].is_archive:
            return f"new data in the class {name} could not be read; use move={name} instead"
        return ""
