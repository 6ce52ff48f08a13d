"""The data path of one mount on MinIO: speed and CPU time beside JuiceFS, the interpreter lock, read-ahead and memory."""
