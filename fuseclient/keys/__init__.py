"""The keys of encrypted volumes: where they come from, and which one a block has (docs/concepts/encryption.md)."""
