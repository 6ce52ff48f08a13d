"""Plain copies of whole files on a local disk, which the kernel reads without the mount (docs/concepts/passthrough.md)."""
