"""The operations of the file system: names, attributes, open files, locks."""
