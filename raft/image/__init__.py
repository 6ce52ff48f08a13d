"""State images: their file, and how nodes exchange them."""
