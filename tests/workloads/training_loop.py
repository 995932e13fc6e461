"""Writes the files of a training run: `python training_loop.py FOLDER CHECKPOINTS`.

It rewrites a progress file in place several times a second, and keeps only its latest checkpoint. Like the safetensors
library, it writes the weights to a private temporary file, and then renames that file.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
import tempfile
import time
from pathlib import Path

STEPS_PER_CHECKPOINT = 25
STEP_SECONDS = 0.2
WEIGHTS_BYTES = 2 << 20


def save_checkpoint(folder: Path, step: int) -> None:
    tensor = {"dtype": "F32", "shape": [WEIGHTS_BYTES // 4], "data_offsets": [0, WEIGHTS_BYTES]}
    header = json.dumps({"__metadata__": {"step": str(step)}, "weight": tensor}).encode()
    folder.mkdir()
    with tempfile.NamedTemporaryFile(dir=folder, prefix=".tmp", delete=False) as file:
        file.write(len(header).to_bytes(8, "little") + header + os.urandom(WEIGHTS_BYTES))
    Path(file.name).replace(folder / "model.safetensors")
    (folder / "trainer_state.json").write_text(json.dumps({"step": step}))


def train(run: Path, checkpoints: int) -> None:
    for step in range(1, checkpoints * STEPS_PER_CHECKPOINT + 1):
        time.sleep(STEP_SECONDS)
        (run / "progress.json").write_text(json.dumps({"step": step}))
        if step % STEPS_PER_CHECKPOINT == 0:
            earlier = list(run.glob("checkpoint-*"))
            save_checkpoint(run / f"checkpoint-{step}", step)
            for folder in earlier:
                shutil.rmtree(folder)


if __name__ == "__main__":
    train(Path(sys.argv[1]), int(sys.argv[2]))
