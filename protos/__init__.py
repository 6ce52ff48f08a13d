"""Wire formats: the .proto files, their generated code (`make protos`), and the encodings and limits that both ends share."""

if __name__ != "keelfs.protos":  # imported as a top-level package, from the repository's root
    raise ImportError("import keelfs.protos, not protos: that would load a second copy of its modules")
