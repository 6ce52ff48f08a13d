"""Wire formats: the .proto files, their generated code (`make protos`), and the encodings and limits that both ends share."""
