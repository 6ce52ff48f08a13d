"""Runs `dlio_benchmark`, which has an environment of its own, and reads its results."""

from __future__ import annotations

import json
import os
import tempfile
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from bench import colleague
from bench.programs import run


@dataclass(frozen=True, slots=True)
class Training:
    name: str  # in DLIO
    title: str
    files: int
    sample_bytes: int
    batch: int  # samples
    step_s: float  # an H100's compute time for one batch
    changes: tuple[str, ...]  # overrides of DLIO's settings

    @property
    def h100_bytes_per_s(self) -> float:
        """The read rate of an accelerator that never waits for data."""
        return self.batch * self.sample_bytes / self.step_s


#: With the default of two batches, the loader idles while it waits for one file.
_AHEAD: Final = "reader.prefetch_size=16"
TRAININGS: Final = (
    # A real batch has seven samples and 1 GB. Here it is scaled down to an eighth of one sample.
    Training("unet3d", "3D U-Net", 32, 146_600_628 // 8, 1, 0.323 / 7 / 8, (_AHEAD, "dataset.record_length_stdev=8542726")),
    Training("resnet50", "ResNet-50", 8, 114_660, 400, 0.224, ("dataset.num_samples_per_file=600",)),
    Training("cosmoflow", "CosmoFlow", 200, 2_828_486, 1, 0.0035, (_AHEAD,)),
)
_LOAD: Final = """
import sys, time, torch
began = time.monotonic()
states = [torch.load(path) for path in sys.argv[1:]]
print(time.monotonic() - began)
"""


@dataclass(frozen=True, slots=True)
class Epoch:
    utilization: float  # from 0 to 1; DLIO excludes the first step
    bytes_per_s: float  # includes the first step


@dataclass(frozen=True, slots=True)
class Dlio:
    """Runs DLIO with the interpreter `python`. Methods raise BenchError."""

    python: str

    def generate(self, training: Training, data: Path) -> None:
        self._run(training, data, "workflow.generate_data=True", "workflow.train=False")

    def train(self, training: Training, data: Path, accelerators: float) -> Epoch:
        """Run one epoch. A single process simulates all accelerators, so the time of a step is divided by their number."""
        summary = self._run(training, data, f"train.computation_time={training.step_s / accelerators:.9f}")["summary"]
        # Use the actual sample size: sizes are random, and with so few files their mean differs from the nominal size.
        sample_bytes = size_of(data / "train") / training.files / summary["num_samples_per_file"]
        metric = summary["metric"]
        return Epoch(
            metric["train_au_mean_percentage"] / 100, metric["train_throughput_mean_samples_per_second"] * sample_bytes
        )

    def save_s(self, parameters: int, folder: Path) -> float:
        """Save a checkpoint and return the seconds that it took.

        Each parameter has a 2-byte weight and three 4-byte Adam states. DLIO must run a training step before it saves.
        """
        sizes = f"model_size={2 * parameters}", f"optimization_groups=[{4 * parameters}]"
        settings = [
            f"checkpoint.{setting}" for setting in (*sizes, f"checkpoint_folder='{folder}'", "checkpoint_after_epoch=1")
        ]
        step = Training("unet3d", "", 4, 1024, 1, 0, ("dataset.record_length_stdev=0", "train.computation_time=0.001"))
        reports = self._run(step, Path("data"), "workflow.generate_data=True", "workflow.checkpoint=True", *settings)
        span = reports["per_epoch_stats"]["1"]["ckpt1"]
        return (datetime.fromisoformat(span["end"]) - datetime.fromisoformat(span["start"])).total_seconds()

    def load_s(self, folder: Path) -> float:
        """Load a checkpoint with PyTorch, because DLIO 2.0.0 only saves them."""
        return float(run([*colleague.PREFIX, self.python, "-c", _LOAD, *map(str, sorted(folder.iterdir()))]))

    def _run(self, training: Training, data: Path, *more: str) -> dict[str, Any]:
        """Run DLIO in a temporary directory. Returns its reports by their names."""
        settings = [f"dataset.data_folder='{data}'", f"dataset.num_files_train={training.files}", "train.epochs=1"]
        settings += [f"dataset.record_length={training.sample_bytes}", f"reader.batch_size={training.batch}"]
        settings += ["workflow.checkpoint=False", "checkpoint.model_size=0", "checkpoint.layer_parameters=[]"]
        settings += ["output.folder=.", *training.changes, *more]
        with tempfile.TemporaryDirectory(prefix="keelfs-dlio-") as home:
            colleague.share(Path(home))
            # Stub out this tool of NVIDIA's DALI. The generator calls it, but only DALI reads its indexes.
            Path(home, "tfrecord2idx").symlink_to("/bin/true")
            command = ["env", "-C", home, f"HOME={home}", f"PATH={home}:{os.environ['PATH']}", "DFTRACER_ENABLE=0", self.python]
            command += ["-m", "dlio_benchmark.main", f"workload={training.name}_h100"]
            run([*colleague.PREFIX, *command, *(f"++workload.{setting}" for setting in settings)])
            return {report.stem: json.loads(report.read_text()) for report in Path(home).glob("*.json")}


def size_of(folder: Path) -> int:
    """Return the total size of the files in a folder, in bytes."""
    return sum(file.stat().st_size for file in folder.iterdir())
