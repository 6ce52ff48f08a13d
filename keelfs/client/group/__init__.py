"""Cache groups: mounts share their disk caches (docs/concepts/cache-groups.md). Start with cache_group.py."""
