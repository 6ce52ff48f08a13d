"""`keel://` URLs for fsspec and the libraries that use it (docs/guides/fsspec.md)."""
