"""Runs `dlio_benchmark`, which has an environment of its own, and reads its results."""

from __future__ import annotations

import json
import os
import tempfile
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from bench.programs import run


@dataclass(frozen=True, slots=True)
class Training:
    name: str  # in DLIO
    title: str
    files: int
    sample_bytes: int
    batch: int  # samples
    step_s: float  # what an H100 computes for a batch
    changes: tuple[str, ...]  # to DLIO's settings

    @property
    def h100_bytes_per_s(self) -> float:
        """What an accelerator reads if it never waits."""
        return self.batch * self.sample_bytes / self.step_s


#: With the default of two batches, the loader idles while it waits for one file.
_AHEAD: Final = "reader.prefetch_size=16"
TRAININGS: Final = (
    # A real batch has 1 GB, so this one is an eighth of one of its seven samples.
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
    utilization: float  # of 1; DLIO leaves out the first step
    bytes_per_s: float  # with the first step


@dataclass(frozen=True, slots=True)
class Dlio:
    """Methods raise BenchError."""

    python: str

    def generate(self, training: Training, data: Path) -> None:
        self._run(training, data, "workflow.generate_data=True", "workflow.train=False")

    def train(self, training: Training, data: Path, accelerators: float) -> Epoch:
        """Run one epoch. One process stands for all accelerators, so their number divides the time of a step."""
        summary = self._run(training, data, f"train.computation_time={training.step_s / accelerators:.9f}")["summary"]
        # The sizes are random, and the mean of so few is not the nominal one.
        sample_bytes = size_of(data / "train") / training.files / summary["num_samples_per_file"]
        metric = summary["metric"]
        return Epoch(
            metric["train_au_mean_percentage"] / 100, metric["train_throughput_mean_samples_per_second"] * sample_bytes
        )

    def save_s(self, parameters: int, folder: Path) -> float:
        """Save weights of 2 bytes and Adam's three states of 4 bytes. DLIO needs a step of training before that."""
        sizes = f"model_size={2 * parameters}", f"optimization_groups=[{4 * parameters}]"
        settings = [f"checkpoint.{one}" for one in (*sizes, f"checkpoint_folder='{folder}'", "checkpoint_after_epoch=1")]
        step = Training("unet3d", "", 4, 1024, 1, 0, ("dataset.record_length_stdev=0", "train.computation_time=0.001"))
        reports = self._run(step, Path("data"), "workflow.generate_data=True", "workflow.checkpoint=True", *settings)
        span = reports["per_epoch_stats"]["1"]["ckpt1"]
        return (datetime.fromisoformat(span["end"]) - datetime.fromisoformat(span["start"])).total_seconds()

    def load_s(self, folder: Path) -> float:
        """Load a checkpoint with PyTorch, because DLIO 2.0.0 only saves them."""
        return float(run([self.python, "-c", _LOAD, *map(str, sorted(folder.iterdir()))]))

    def _run(self, training: Training, data: Path, *more: str) -> dict[str, Any]:
        """Run DLIO in a temporary directory. Returns its reports by their names."""
        settings = [f"dataset.data_folder='{data}'", f"dataset.num_files_train={training.files}", "train.epochs=1"]
        settings += [f"dataset.record_length={training.sample_bytes}", f"reader.batch_size={training.batch}"]
        settings += ["workflow.checkpoint=False", "checkpoint.model_size=0", "checkpoint.layer_parameters=[]"]
        settings += ["output.folder=.", *training.changes, *more]
        with tempfile.TemporaryDirectory(prefix="keelfs-dlio-") as home:
            # The generator calls this program of NVIDIA's DALI, whose indexes only DALI reads.
            Path(home, "tfrecord2idx").symlink_to("/bin/true")
            command = ["env", "-C", home, f"PATH={home}:{os.environ['PATH']}", "DFTRACER_ENABLE=0", self.python]
            command += ["-m", "dlio_benchmark.main", f"workload={training.name}_h100"]
            run([*command, *(f"++workload.{one}" for one in settings)])
            return {report.stem: json.loads(report.read_text()) for report in Path(home).glob("*.json")}


def size_of(folder: Path) -> int:
    """Add up the bytes of its files."""
    return sum(file.stat().st_size for file in folder.iterdir())
