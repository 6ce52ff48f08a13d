"""A PyTorch job with one rank for each mount: `checkpoint_job.py RENDEZVOUS_FILE MOUNT...`.

It saves a distributed checkpoint, and loads it with every rank on the next mount. Each rank then prints a line.
"""

from __future__ import annotations

import os
import sys
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.distributed import checkpoint
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Replicate, Shard, distribute_tensor


def run_rank(rank: int, rendezvous: str, mounts: list[str]) -> None:
    ranks = len(mounts)
    dist.init_process_group("gloo", f"file://{rendezvous}", timedelta(minutes=3), world_size=ranks, rank=rank)
    mesh = init_device_mesh("cpu", (ranks,))
    torch.manual_seed(0)
    tensors = {name: torch.rand(64 * ranks, 64 * ranks) for name in ("sharded", "resharded", "replicated")}
    placements = {"sharded": Shard(0), "resharded": Shard(0), "replicated": Replicate()}
    saved = {name: distribute_tensor(tensor, mesh, [placements[name]]) for name, tensor in tensors.items()}
    checkpoint.save(saved, checkpoint_id=f"{mounts[rank]}/checkpoint")

    placements["resharded"] = Shard(1)  # so that every rank reads from the files of all ranks
    loaded = {name: distribute_tensor(torch.zeros_like(tensor), mesh, [placements[name]]) for name, tensor in tensors.items()}
    checkpoint.load(loaded, checkpoint_id=f"{mounts[(rank + 1) % ranks]}/checkpoint")
    for name, tensor in tensors.items():
        assert torch.equal(loaded[name].full_tensor(), tensor), f"rank {rank} has loaded another tensor {name!r}"
    dist.barrier()
    dist.destroy_process_group()
    os.write(sys.stdout.fileno(), f"rank {rank} agrees\n".encode())


if __name__ == "__main__":
    # Forked ranks share the import of PyTorch, which takes seconds.
    torch.multiprocessing.start_processes(run_rank, (sys.argv[1], sys.argv[2:]), len(sys.argv[2:]), start_method="fork")
