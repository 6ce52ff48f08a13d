"""The changelog: what every applied entry did, kept for a while and streamed to followers (docs/reference/changelog.md)."""
