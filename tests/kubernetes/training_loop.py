"""Uses /data as a training job does, until /tmp/stop exists. It runs in a pod, and prints the duration of each step.

A step reads a batch from shards that stay open, appends to a log, and replaces a checkpoint. A lock is held all the time.
"""

import fcntl
import os
import random
import time
from pathlib import Path

SHARD_BYTES, BATCH_BYTES = 2 << 20, 64 << 10

home = Path("/data/training")
home.mkdir()
shards = [random.Random(number).randbytes(SHARD_BYTES) for number in range(4)]
for number, shard in enumerate(shards):
    (home / f"shard-{number}").write_bytes(shard)
files = [os.open(home / f"shard-{number}", os.O_RDONLY) for number in range(len(shards))]
log = os.open(home / "log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
fcntl.flock(log, fcntl.LOCK_EX)

steps = 0
while not os.path.exists("/tmp/stop"):
    began_s = time.monotonic()
    number, offset = random.randrange(len(shards)), random.randrange(SHARD_BYTES - BATCH_BYTES)
    os.posix_fadvise(files[number], 0, 0, os.POSIX_FADV_DONTNEED)
    batch = os.pread(files[number], BATCH_BYTES, offset)
    assert batch == shards[number][offset : offset + BATCH_BYTES]
    os.write(log, b"%d\n" % steps)
    with (home / "checkpoint.new").open("xb", buffering=0) as checkpoint:
        checkpoint.write(batch)
        os.fsync(checkpoint)
    (home / "checkpoint.new").replace(home / "checkpoint")
    assert (home / "checkpoint").read_bytes() == batch
    steps += 1
    print(time.monotonic() - began_s)
    time.sleep(0.2)

assert (home / "log").read_text().split() == [str(step) for step in range(steps)]
try:
    fcntl.flock(os.open(home / "log", os.O_WRONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
except BlockingIOError:
    pass
else:
    raise SystemExit("the lock was lost")
