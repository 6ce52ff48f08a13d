"""The data path: chunks, slices and blocks, their upload and download, and the disk cache."""
