"""The operations of the file system: names, attributes, open files, locks and listings. They share one MetadataCache."""
