"""Typical uses of each library: `python -m tests.system.ecosystem.programs LIBRARY[,...] write=PLACE read=PLACE ...`.

A place is a URL, or a path on a mount; each library gets a directory in it. Each read prints a summary of all values.
Libraries are imported where they are used, because `make test` has only some of them.
"""

from __future__ import annotations

import itertools
import os
import re
import sys
import zlib
from typing import Any, Final

import fsspec
import numpy as np

ROWS: Final = 60_000
VALUES: Final = np.random.default_rng(0).random(ROWS)
COLUMNS: Final = {"id": np.arange(ROWS), "value": VALUES, "part": np.array(["a b", "c%d", "e/f"])[np.arange(ROWS) % 3]}
WORKERS: Final = 8
SAMPLES: Final = 48


def summary(values: Any) -> str:
    array = np.ascontiguousarray(values, dtype=np.float64)
    return f"{array.size} values, checksum {zlib.crc32(array.data):08x}"


def is_url(place: str) -> bool:
    return place.startswith("keel://")


def for_arrow(place: str) -> str:
    return f"fsspec+{place}" if is_url(place) else place


def write_pyarrow(place: str) -> None:
    import pyarrow.dataset as ds
    from pyarrow import table

    ds.write_dataset(table(COLUMNS), for_arrow(place), format="parquet", partitioning=["part"], partitioning_flavor="hive")


def read_pyarrow(place: str) -> Any:
    import pyarrow.parquet as pq

    table = pq.read_table(for_arrow(place)).sort_by("id")
    assert table["part"].to_pylist() == list(COLUMNS["part"])
    return table["value"]


def write_safetensors(place: str) -> None:
    from safetensors.numpy import save

    with fsspec.open(f"{place}/model.safetensors", "wb") as file:
        file.write(save({"weight": VALUES.reshape(100, -1), "bias": np.ones(3, np.float16)}))


def read_safetensors(place: str, framework: str = "numpy") -> Any:
    if is_url(place):
        from keelfs.fsspec.tensors import safe_open
    else:
        from safetensors import safe_open

    with safe_open(f"{place}/model.safetensors", framework) as model:
        assert model.get_tensor("bias").tolist() == [1, 1, 1]
        return model.get_tensor("weight")


def write_safetensors_torch(place: str) -> None:
    import torch
    from safetensors.torch import save

    with fsspec.open(f"{place}/model.safetensors", "wb") as file:
        file.write(save({"weight": torch.tensor(VALUES), "bias": torch.ones(3, dtype=torch.bfloat16)}))


def read_safetensors_torch(place: str) -> Any:
    return read_safetensors(place, "pt").numpy()


def write_pandas(place: str) -> None:
    import pandas as pd

    frame = pd.DataFrame(COLUMNS)
    frame.to_parquet(f"{place}/parts", partition_cols=["part"])
    frame.to_parquet(f"{place}/one.parquet")
    frame.to_csv(f"{place}/one.csv.gz", index=False)


def read_pandas(place: str) -> Any:
    import pandas as pd

    frame = pd.read_parquet(f"{place}/one.parquet")
    pd.testing.assert_frame_equal(frame, pd.read_csv(f"{place}/one.csv.gz", float_precision="round_trip"), check_exact=True)
    assert pd.read_parquet(f"{place}/parts").sort_values("id").values.tolist() == frame.values.tolist()
    return frame["value"]


def write_polars(place: str) -> None:
    import polars as pl

    frame = pl.DataFrame(COLUMNS)
    with fsspec.open(f"{place}/one.csv", "wb") as file:
        frame.write_csv(file)
    fsspec.url_to_fs(place)[0].makedirs(f"{place}/parts")
    frame.write_parquet(for_arrow(f"{place}/parts/one.parquet"), use_pyarrow=True)


def read_polars(place: str) -> Any:
    import polars as pl
    import pyarrow.dataset as ds

    at_one_node = re.sub(",[^/]*", "", place)
    frame = pl.read_parquet(f"{at_one_node}/parts/one.parquet", use_pyarrow=is_url(place))
    with fsspec.open(f"{place}/one.csv") as file:
        assert pl.read_csv(file).equals(frame)
    assert pl.scan_pyarrow_dataset(ds.dataset(for_arrow(f"{place}/parts"))).filter(pl.col("id") < 9).collect().equals(frame[:9])
    return frame["value"]


def write_zarr(place: str) -> None:
    import zarr

    zarr.open_group(place, mode="w").create_array("old", shape=(1,), dtype="i1")[:] = 1
    group = zarr.open_group(place, mode="w")
    group.create_array("plain", shape=(100, ROWS // 100), chunks=(25, 100), dtype="f8")[:] = VALUES.reshape(100, -1)
    group.create_array("sharded", shape=(ROWS,), chunks=(1000,), shards=(20_000,), dtype="f8")[:] = VALUES


def read_zarr(place: str) -> Any:
    import zarr

    group = zarr.open_group(place, mode="r")
    assert sorted(group.array_keys()) == ["plain", "sharded"]
    assert (group["sharded"][19_500:21_000] == VALUES[19_500:21_000]).all()
    return group["plain"][:]


def write_datasets(place: str) -> None:
    import datasets

    rows = datasets.Dataset.from_dict(COLUMNS)
    rows.save_to_disk(f"{place}/saved")
    fsspec.url_to_fs(place)[0].makedirs(f"{place}/parts")
    for index in range(3):
        rows.shard(3, index).to_parquet(f"{place}/parts/train-{index}.parquet")


def read_datasets(place: str) -> Any:
    import datasets

    files = f"{place}/**/train-*.parquet"
    loaded = datasets.load_dataset("parquet", data_files=files, split="train").to_dict()
    streamed = datasets.load_dataset("parquet", data_files=files, split="train", streaming=True)
    assert [value for batch in streamed.iter(10_000) for value in batch["value"]] == loaded["value"]
    assert datasets.load_from_disk(f"{place}/saved").to_dict() == loaded
    return loaded["value"]


class Samples:
    """A map-style data set. Its file system has connected in the parent, before the workers start."""

    def __init__(self, place: str) -> None:
        self.fs, top = fsspec.url_to_fs(place)
        self.paths = self.fs.glob(f"{top}/*.npy")

    def __len__(self) -> int:
        return len(self.paths)

    def __getitem__(self, index: int) -> tuple[Any, int]:
        path = self.paths[index]
        with self.fs.open(path) as file:
            values = np.load(file)
        assert self.fs.cat_file(path).endswith(values.tobytes())
        return values, os.getpid()


def write_loader(place: str) -> None:
    for index, values in enumerate(np.split(VALUES, SAMPLES)):
        with fsspec.open(f"{place}/{index:03}.npy", "wb") as file:
            np.save(file, values)


def read_loader(place: str, start: str) -> Any:
    import torch

    workers = {"num_workers": WORKERS, "multiprocessing_context": start} if is_url(place) else {}
    samples = Samples(place)
    values, pids = map(torch.cat, zip(*torch.utils.data.DataLoader(samples, batch_size=2, **workers), strict=True))
    assert len(set(pids.tolist())) == (WORKERS if workers else 1)
    assert (samples[0][0] == values[0].numpy()).all(), "the parent's connection has outlived the workers"
    return values.numpy()


PROGRAMS: Final = {
    "pyarrow": (write_pyarrow, read_pyarrow),
    "safetensors": (write_safetensors, read_safetensors),
    "safetensors-torch": (write_safetensors_torch, read_safetensors_torch),
    "pandas": (write_pandas, read_pandas),
    "polars": (write_polars, read_polars),
    "zarr": (write_zarr, read_zarr),
    "datasets": (write_datasets, read_datasets),
    "loader-fork": (write_loader, lambda place: read_loader(place, "fork")),
    "loader-forkserver": (write_loader, lambda place: read_loader(place, "forkserver")),
    "loader-spawn": (write_loader, lambda place: read_loader(place, "spawn")),
}


def main(libraries: str, *steps: str) -> None:
    for library, step in itertools.product(libraries.split(","), steps):
        write, read = PROGRAMS[library]
        verb, _, top = step.partition("=")
        place = f"{top}/{library}"
        if verb == "write":
            fsspec.url_to_fs(place)[0].makedirs(place)
            write(place)
        else:
            print(summary(read(place)))


if __name__ == "__main__":
    main(*sys.argv[1:])
