"""`keelfs import` and `keelfs export`: between plain objects and files (docs/guides/import-and-export.md)."""
