"""File data: extents, slices and their leases, and the settings that say how objects are stored."""
