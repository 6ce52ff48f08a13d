"""What concerns the state as a whole: its format, forks, mirrors, and which cluster owns the data."""
