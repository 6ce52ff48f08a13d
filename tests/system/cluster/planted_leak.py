"""A patch (see `Process.patch`) that makes a mount or server answer `census_of`, and makes a mount leak unlinked inodes."""

from bench.churn.counted import answer_signal
from keelfs.client.files.metadata_cache import MetadataCache


def patch() -> None:
    unlinked = MetadataCache.unlinked

    def leaking(self, raw, tick):
        vars(self).setdefault("planted", []).append(raw)
        return unlinked(self, raw, tick)

    MetadataCache.unlinked = leaking
    answer_signal()
