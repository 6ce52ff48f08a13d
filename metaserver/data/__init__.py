"""What the leader does for mounts without keys of the bucket (docs/OBJECTS.md, "Presigned URLs")."""
