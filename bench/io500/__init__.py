"""The access patterns of IO500, run by fio on two mounts of KeelFS and of JuiceFS."""
