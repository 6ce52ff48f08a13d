"""File data: extents, slices and their allocations, late writes, and the settings that say how objects are stored."""
