"""How a metric is declared. Its value is read at each scrape, so it costs nothing in between."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Generic, Literal, Protocol, TypeAlias, TypeVar

Source = TypeVar("Source")
Facts = TypeVar("Facts")

Kind: TypeAlias = Literal["gauge", "counter", "histogram"]


class Histogram(Protocol):
    """Counts in the buckets of protos/latency.py, not cumulative."""

    @property
    def counts(self) -> Sequence[int]: ...

    @property
    def sum_s(self) -> float: ...


#: None: there is no value now, and the series is absent.
Value: TypeAlias = float | Histogram | None
#: With labels: a value for each text of the one label, or for each tuple of texts.
Reading: TypeAlias = Value | Mapping[Any, Value]


@dataclass(frozen=True, slots=True)
class Metric(Generic[Facts]):
    name: str
    kind: Kind
    meaning: str
    read: Callable[[Facts], Reading]
    labels: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class MetricGroup(Generic[Source, Facts]):
    """Metrics that read the same facts. `look` collects these once for each scrape; if it returns None, the metrics are absent.
    The event loop continues between two metrics."""

    look: Callable[[Source], Facts | Awaitable[Facts | None] | None]
    metrics: Sequence[Metric[Facts]]


def series(reading: Reading) -> dict[tuple[str, ...], float | Histogram]:
    """The values that are present, by the texts of their labels."""
    found: Mapping[Any, Value] = reading if isinstance(reading, Mapping) else {(): reading}
    return {(key,) if isinstance(key, str) else key: value for key, value in found.items() if value is not None}
