"""File data: extents, slices and their allocations, and the settings that say how objects are stored."""
