"""Read-only access to foreign objects: other programs wrote them, and files refer to them after `keelfs import`."""
