"""A mount or server that answers `census_of`, and in which a mount keeps each inode that it removes; see `Process.patch`."""

from bench.churn.counted import answer_signal
from keelfs.client.files.metadata_cache import MetadataCache


def patch() -> None:
    unlinked = MetadataCache.unlinked

    def leaking(self, raw, tick):
        vars(self).setdefault("planted", []).append(raw)
        return unlinked(self, raw, tick)

    MetadataCache.unlinked = leaking
    answer_signal()
