"""The counters of a node since it started, for its metrics. They outlast leaderships, so that they never go down."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from keelfs.core import reads
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.activity.tally import Tally
from keelfs.protos.latency import Durations

#: The oldest LABELS_MAX volumes use their names as metric labels. The others share OTHER, which is not a valid volume name.
LABELS_MAX: Final = 100
OTHER: Final = "_other"


@dataclass(slots=True)
class NodeTotals:
    """A node's counters.

    `requests` has the durations of the requests that it served as leader, by operation. `mounts` has the sums of the mount
    reports, by volume label.
    """

    requests: defaultdict[str, Durations] = field(default_factory=lambda: defaultdict(Durations))
    mounts: defaultdict[str, Tally] = field(default_factory=lambda: defaultdict(Tally))
    reports_ignored: int = 0
    earlier_recalls: int = 0  # the number of lease recalls during this node's earlier leaderships
    labels: dict[int, str] = field(default_factory=dict)  # by volume

    def label(self, txn: ReadTxn, volume: int) -> str:
        if volume not in self.labels and len(self.labels) < LABELS_MAX:
            self.relabel(txn)
        return self.labels.get(volume, OTHER)

    def relabel(self, txn: ReadTxn) -> None:
        """Label new volumes, and forget destroyed ones."""
        oldest = islice((volume for volume in reads.volumes(txn) if not volume.destroyed), LABELS_MAX)
        self.labels = {volume.id: volume.name for volume in oldest}
        for label in self.mounts.keys() - {OTHER, *self.labels.values()}:
            del self.mounts[label]
