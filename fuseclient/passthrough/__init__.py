"""Local copies of a snapshot's files, which the kernel reads without the mount (docs/concepts/passthrough.md)."""
