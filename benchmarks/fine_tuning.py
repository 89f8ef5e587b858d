"""Compare LoRA fine-tuning in fedsim, a plain peft loop and Flower: `python -m benchmarks.fine_tuning`.

Every system runs in a new process with one thread per worker. It loads the model, tokenizes the same table,
takes the same number of AdamW steps on batches of the same shape, and computes the test loss before and after.
The plain loop trains on the clients' rows in turn and averages nothing. The benchmark prints each system's CPU
time and peak memory, including its start and all its processes, and the size of fedsim's run folder.

The first call downloads the model. Other models need `--model NAME`.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.offline import offline_environment

CONTESTANTS = ("peft", "fedsim", "flower")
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


def run_flower(job: argparse.Namespace) -> float:
    """Fine-tune in Flower with one worker. As in Flower's examples, a client loads the model for each message."""
    from huggingface_hub import constants

    os.environ |= {"HF_HUB_CACHE": constants.HF_HUB_CACHE, **offline_environment(Path(job.folder, "home"))}
    from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
    from flwr.clientapp import ClientApp
    from flwr.serverapp import Grid, ServerApp
    from flwr.serverapp.strategy import FedAvg
    from flwr.simulation import run_simulation
    from peft import get_peft_model_state_dict, set_peft_model_state_dict

    client, server, losses = ClientApp(), ServerApp(), []

    @client.train()
    def train_client(message: Message, context: Context) -> Message:
        model = load_peft_model(job)
        set_peft_model_state_dict(model, message.content["arrays"].to_torch_state_dict())
        train(model, read_batches(job, "train", int(context.node_config["partition-id"])))
        reply = {"arrays": ArrayRecord(get_peft_model_state_dict(model)), "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(reply), reply_to=message)

    @server.main()
    def serve(grid: Grid, context: Context) -> None:
        model, test = load_peft_model(job), read_batches(job, "test")
        losses.append(evaluate(model, test))
        strategy = FedAvg(fraction_evaluate=0.0, min_train_nodes=CLIENTS, min_available_nodes=CLIENTS)
        result = strategy.start(grid, ArrayRecord(get_peft_model_state_dict(model)), num_rounds=job.rounds)
        set_peft_model_state_dict(model, result.arrays.to_torch_state_dict())
        losses.append(evaluate(model, test))

    # Without an address, Ray would join any session that runs on this machine.
    init = {"address": "local", "num_cpus": 1, "logging_level": "ERROR", "include_dashboard": False}
    backend: Any = {"client_resources": {"num_cpus": 1, "num_gpus": 0.0}, "init_args": init}
    run_simulation(server, client, CLIENTS, backend_config=backend)
    assert losses[1] < losses[0], "Flower's clients did not train"
    return losses[1]


def measure(system: str, folder: Path) -> tuple[float, int]:
    """Run one system in a new process, and return its CPU seconds and its peak memory in bytes.

    The peak of one process is its largest resident size. With several, it is the largest sampled sum of their
    proportional sizes, which counts a shared page once.
    """
    import psutil

    command = [sys.executable, "-m", "benchmarks.fine_tuning", *sys.argv[1:], "--run", system, "--folder", folder]
    seconds: dict[int, float] = {}
    peak = 0
    with open(folder / "log", "w") as log:
        child = subprocess.Popen(command, stdout=log, stderr=log, env=os.environ | {"OMP_NUM_THREADS": "1"})
        while not (ended := os.wait4(child.pid, os.WNOHANG))[0]:
            with suppress(psutil.Error):
                if others := psutil.Process(child.pid).children(recursive=True):
                    tree = [psutil.Process(child.pid), *others]
                    seconds |= {one.pid: sum(one.cpu_times()[:2]) for one in tree}
                    peak = max(peak, sum(one.memory_full_info().pss for one in tree))
            time.sleep(0.5)
    child.returncode = os.waitstatus_to_exitcode(ended[1])
    if child.returncode:
        sys.exit(f"{system} failed:\n{(folder / 'log').read_text()[-3000:]}")
    usage = ended[2]
    return max(usage.ru_utime + usage.ru_stime, sum(seconds.values())), max(1024 * usage.ru_maxrss, peak)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--dtype", default="auto", help="the number format of the frozen base")
    for name, default in {"tokens": 128, "batch-size": 4, "steps": 4, "rounds": 2}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--only", nargs="+", choices=CONTESTANTS, default=CONTESTANTS)
    parser.add_argument("--run", choices=CONTESTANTS, help=argparse.SUPPRESS)
    parser.add_argument("--folder", help=argparse.SUPPRESS)
    job = parser.parse_args()
    if job.run:
        os.environ["PYTHONPATH"] = os.pathsep.join([os.getcwd(), *filter(None, [os.environ.get("PYTHONPATH")])])
        os.chdir(job.folder)
        loss = {"peft": run_peft, "fedsim": run_fedsim, "flower": run_flower}[job.run](job)
        Path("loss").write_text(str(loss))
        return
    from fedsim.models.pretrained.files import find_model_files

    find_model_files(job.model, ".", None, with_code=False)  # No system should pay for the download.
    with TemporaryDirectory() as name:
        folder, found = Path(name), {}
        write_tables(folder, job)
        print(f"{job.model}: {CLIENTS * job.rounds * job.steps} steps of {job.batch_size} x {job.tokens} tokens")
        for system in job.only:
            seconds, peak = found[system] = measure(system, folder)
            line = f"{system:<7} {seconds:6.1f} CPU s  {peak / 1e6:6.0f} MB"
            line += f"  test loss {float((folder / 'loss').read_text()):.3f}"
            if system != "peft" and "peft" in found:
                line += f"  ({seconds / found['peft'][0]:.2f} x the time, {peak / found['peft'][1]:.2f} x the memory)"
            if system == "fedsim":
                size = sum(file.stat().st_size for file in (folder / "run").rglob("*") if file.is_file())
                line += f"  run folder {size / 1e6:.1f} MB"
            print(line, flush=True)


if __name__ == "__main__":
    main()
