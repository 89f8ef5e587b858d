"""Compare LoRA fine-tuning in fedsim and in a plain peft loop: `python -m benchmarks.fine_tuning`.

Each runs in a new process with one thread. It loads the model, tokenizes the same table,
takes the same number of AdamW steps on batches of the same shape, and computes the test loss before and after.
The plain loop trains on the clients' rows in turn and averages nothing. The benchmark prints each system's CPU
time and peak memory, including its start, and the size of fedsim's run folder.

The first call downloads the model. Other models need `--model NAME`.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

CONTESTANTS = ("peft", "fedsim")
CLIENTS, RANK, LR, TEST_ROWS = 2, 8, 1e-3, 8
WORDS = "the a server client model update round sends trains averages slow fast and with while new".split()  # noqa: SIM905


def write_tables(folder: Path, job: argparse.Namespace) -> None:
    """Write prompts and responses that are longer than the limit, so that every batch has the full length."""
    import numpy as np

    stream = np.random.default_rng(0)
    for name, count in {"train": CLIENTS * job.steps * job.batch_size, "test": TEST_ROWS}.items():
        texts = [[" ".join(stream.choice(WORDS, size)) for size in (job.tokens // 8, job.tokens)] for _ in range(count)]
        rows = [{"question": one, "answer": f" {other}", "site": k % CLIENTS} for k, (one, other) in enumerate(texts)]
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def run_fedsim(job: argparse.Namespace) -> float:
    import fedsim

    columns = {"prompt": "question", "response": "answer", "client": "site", "max_length": job.tokens}
    model = {"path": job.model, "head": "causal_lm", "dtype": job.dtype, "lora": {"rank": RANK}}
    scenario = {
        "name": "fine-tuning",
        "rounds": job.rounds,
        "data": {"dataset": "table", "path": "train.jsonl", "test_path": "test.jsonl", **columns},
        "model": {"name": "huggingface", **model},
        "client": {"local_steps": job.steps, "batch_size": job.batch_size, "optimizer": "adamw", "lr": LR},
        "evaluate": {"every": job.rounds},
        "engine": {"kind": "serial"},
    }
    return fedsim.run(scenario, out="run", overwrite=True).final["test_loss"]


def load_peft_model(job: argparse.Namespace) -> Any:
    import torch
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM

    torch.set_num_threads(1)
    torch.manual_seed(0)
    base = AutoModelForCausalLM.from_pretrained(job.model, dtype=job.dtype, use_cache=False)
    return get_peft_model(base, LoraConfig(r=RANK, task_type="CAUSAL_LM"))


def read_batches(job: argparse.Namespace, name: str, site: int | None = None) -> Sequence[dict[str, Any]]:
    import torch
    from transformers import AutoTokenizer

    tokenizer, ids, labels = AutoTokenizer.from_pretrained(job.model), [], []
    for row in map(json.loads, Path(job.folder, f"{name}.jsonl").read_text().splitlines()):
        if site in (None, row["site"]):
            text = row["question"]
            if tokenizer.chat_template:
                turns = [{"role": "user", "content": text}]
                text = tokenizer.apply_chat_template(turns, tokenize=False, add_generation_prompt=True)
            prompt, response = tokenizer([text, row["answer"]])["input_ids"]
            ids.append((prompt + response)[: job.tokens])
            labels.append(([-100] * len(prompt) + response)[: job.tokens])
    parts = (torch.tensor(one).split(job.batch_size) for one in (ids, labels))
    return [{"input_ids": x, "labels": y} for x, y in zip(*parts, strict=True)]


def train(model: Any, batches: Sequence[dict[str, Any]]) -> None:
    import torch

    optimizer = torch.optim.AdamW([one for one in model.train().parameters() if one.requires_grad], LR, weight_decay=0)
    for batch in batches:
        model(**batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()


def evaluate(model: Any, batches: Sequence[dict[str, Any]]) -> float:
    import torch

    with torch.no_grad():
        return sum(float(model.eval()(**batch).loss) for batch in batches) / len(batches)


def run_peft(job: argparse.Namespace) -> float:
    model, test = load_peft_model(job), read_batches(job, "test")
    sites = [read_batches(job, "train", site) for site in range(CLIENTS)]
    evaluate(model, test)
    for batches in sites * job.rounds:
        train(model, batches)
    model.save_pretrained("adapter")
    return evaluate(model, test)


def measure(system: str, folder: Path) -> tuple[float, int]:
    """Run one system in a new process, and return its CPU seconds and its peak resident memory in bytes."""
    command = [sys.executable, "-m", "benchmarks.fine_tuning", *sys.argv[1:], "--run", system, "--folder", folder]
    with open(folder / "log", "w") as log:
        child = subprocess.Popen(command, stdout=log, stderr=log, env=os.environ | {"OMP_NUM_THREADS": "1"})
        _, status, usage = os.wait4(child.pid, 0)
    child.returncode = os.waitstatus_to_exitcode(status)
    if child.returncode:
        sys.exit(f"{system} failed:\n{(folder / 'log').read_text()[-3000:]}")
    return usage.ru_utime + usage.ru_stime, 1024 * usage.ru_maxrss


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--dtype", default="auto", help="the number format of the frozen base")
    for name, default in {"tokens": 128, "batch-size": 4, "steps": 4, "rounds": 2}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    parser.add_argument("--run", choices=CONTESTANTS, help=argparse.SUPPRESS)
    parser.add_argument("--folder", help=argparse.SUPPRESS)
    job = parser.parse_args()
    if job.run:
        os.chdir(job.folder)
        {"peft": run_peft, "fedsim": run_fedsim}[job.run](job)
        return
    from benchmarks.report import publish, table
    from fedsim.models.pretrained.files import find_model_files

    find_model_files(job.model, ".", None, with_code=False)  # No system should pay for the download.
    with TemporaryDirectory() as name:
        folder = Path(name)
        write_tables(folder, job)
        measured = [measure(system, folder) for system in CONTESTANTS]
        size = sum(file.stat().st_size for file in (folder / "run").rglob("*") if file.is_file())
    plain, ours = ([f"{seconds:.0f}", f"{peak / 1e9:.2f} GB"] for seconds, peak in measured)
    rows = [["Plain peft loop", *plain, "-"], ["fedsim", *ours, f"{size / 1e6:.1f} MB"]]
    publish("Fine-tuning", table(["", "CPU seconds", "Peak memory", "Run folder"], rows), job.save)


if __name__ == "__main__":
    main()
