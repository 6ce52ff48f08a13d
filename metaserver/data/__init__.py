"""What the leader does about file data: it signs URLs and deletes objects for mounts without keys, watches who owns each store,
and keeps the members of cache groups (docs/internals/objects.md).
"""
