"""What the leader does for mounts without keys of the bucket (docs/internals/objects.md, "Presigned URLs")."""
