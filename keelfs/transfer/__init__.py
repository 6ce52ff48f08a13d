"""`keelfs import` and `keelfs export`, which convert between plain objects and files (docs/guides/import-and-export.md)."""
