"""File data: extents, slices and the ranges that operations change."""
