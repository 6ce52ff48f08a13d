"""Cache groups: mounts share their disk caches (docs/CACHE_GROUPS.md). Start with cache_group.py."""
