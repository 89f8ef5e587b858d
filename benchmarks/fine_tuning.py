"""Time whole rounds of LoRA fine-tuning in fedsim, in a plain peft loop and in TRL's trainer.

    python -m benchmarks.fine_tuning [minilm distilgpt2 smollm2] [--banking77 train.csv] [--alpaca code_alpaca_2k.json]
                                     [--equal] [--trl] [--rounds 3] [--save]

Without the files, the texts are random words of like lengths. With `--equal`, they all have one length, and
fedsim also runs with whole padded batches.

Each system runs in a new process on one core, in float32, with the model's dropout and adapters of rank 8. In a round,
two clients take AdamW steps, and the test set is scored. The systems take turns, one round at a time, because a
machine's speed drifts. The first round is not timed, and a ratio is the median of the other rounds' ratios.

The loop gets fedsim's very batches, pads each to its longest text, and averages nothing.

`--trl` needs `pip install trl`. The trainer gets the round's texts and groups them by length, so its batches differ.
Its packing needs FlashAttention, and so a GPU. TRL has no classifier, so MiniLM gets the trainer of transformers.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from subprocess import PIPE, STDOUT, Popen
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

Job = dict[str, Any]
REPORT = "round-ended"
CLIENTS = 2
TEST_BATCHES = 2
WORDS = "the a server client model update round sends trains slow fast and with while new".split()  # noqa: SIM905


@dataclass(frozen=True)
class Case:
    """A model with its adapted layers, and a client's work in a round."""

    path: str
    targets: tuple[str, ...]
    batch_size: int
    steps: int
    classifies: bool = False


CASES = {
    "minilm": Case("sentence-transformers/all-MiniLM-L6-v2", ("query", "value"), 32, 4, classifies=True),
    "distilgpt2": Case("distilbert/distilgpt2", ("c_attn",), 8, 2),
    "smollm2": Case("HuggingFaceTB/SmolLM2-135M-Instruct", ("q_proj", "v_proj"), 4, 2),
}


def read_rows(case: Case, options: argparse.Namespace) -> Any:
    import pandas as pd

    if case.classifies and options.banking77:
        return pd.read_csv(options.banking77)
    if not case.classifies and options.alpaca:
        rows = pd.read_json(options.alpaca)
        return rows[rows["output"].str.strip() != ""]
    generator = np.random.default_rng(0)

    def draw(typical: int, spread: float) -> list[str]:
        lengths = generator.lognormal(np.log(typical), 0.0 if options.equal else spread, 2000)
        return [" ".join(generator.choice(WORDS, max(1, round(length)))) for length in lengths]

    if case.classifies:
        return pd.DataFrame({"text": draw(12, 0.55), "category": np.arange(2000) % 77})
    return pd.DataFrame({"instruction": draw(15, 0.3), "input": draw(8, 0.9), "output": draw(55, 0.9)})


def prepare_job(case: Case, options: argparse.Namespace, folder: Path) -> Job:
    """Write the tables, and return the scenario with the tokens of each batch that fedsim will draw."""
    from fedsim.clients.batches import draw_batches
    from fedsim.engine.experiment import build_experiment
    from fedsim.scenario import from_dict

    rows = read_rows(case, options).sample(frac=1, random_state=0)
    tested = TEST_BATCHES * case.batch_size
    data: dict[str, Any] = {"dataset": "table", "clients": CLIENTS, "max_length": 256}
    for key, part in ("test_path", rows[:tested]), ("path", rows[tested:]):
        data[key] = str(folder / f"{key}.jsonl")
        part.to_json(data[key], orient="records", lines=True)
    model: dict[str, Any] = {"name": "huggingface", "path": case.path, "dtype": "float32", "chat_template": False}
    model["lora"] = {"rank": 8, "alpha": 8, "targets": case.targets}
    if case.classifies:
        model["head"] = "sequence_classification"
        data |= {"text": "text", "label": "category"}
    else:
        model["head"] = "causal_lm"
        data |= {"prompt": "instruction", "input": "input", "response": "output"}
    scenario = {
        "name": "fine-tuning",
        "rounds": 1 + options.rounds,
        "data": data,
        "model": model,
        "client": {"local_steps": case.steps, "batch_size": case.batch_size, "optimizer": "adamw", "lr": 1e-3},
        "evaluate": {"every": 1},
        "engine": {"kind": "serial"},
    }
    experiment = build_experiment(from_dict(scenario))
    loaded: Any = experiment.data
    columns = loaded.input_fields.columns

    def list_texts(x: Any, y: Any) -> list[dict[str, Any]]:
        texts = []
        for row, target in zip(x, y, strict=True):
            ids = row[columns["input_ids"]][row[columns["attention_mask"]] != 0].tolist()
            if case.classifies:
                texts.append({"input_ids": ids, "labels": int(target)})
            else:
                # transformers shifts the labels itself.
                texts.append({"input_ids": ids, "labels": [-100, *target[: len(ids) - 1].tolist()]})
        return texts

    clients = np.arange(CLIENTS)
    rounds = []
    for number in range(1, 2 + options.rounds):
        batches = draw_batches(
            experiment.local_training, experiment.scenario.seed, number, clients, loaded.num_examples
        )
        examples = loaded.rows(clients, batches.positions.reshape(CLIENTS, -1))
        rounds.append([list_texts(x, y) for x, y in zip(examples.x, examples.y, strict=True)])
    test = list_texts(loaded.test.x, loaded.test.y)
    return {"scenario": scenario, "rounds": rounds, "test": test, "classes": loaded.num_classes}


def run_fedsim(case: Case, job: Job, end_round: Callable[[], None], **settings: Any) -> None:
    import fedsim

    with TemporaryDirectory() as out:
        fedsim.run(
            job["scenario"], out=f"{out}/run", callbacks=lambda round, _: end_round() if round else None, **settings
        )


def load_peft_model(case: Case, job: Job) -> tuple[Any, Any]:
    """Return the model, and a function that pads a batch to its longest text."""
    import transformers as tf
    from peft import LoraConfig, get_peft_model

    tokenizer = tf.AutoTokenizer.from_pretrained(case.path)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    if case.classifies:
        base = tf.AutoModelForSequenceClassification.from_pretrained(case.path, num_labels=job["classes"])
        pad = tf.DataCollatorWithPadding(tokenizer)
    else:
        base = tf.AutoModelForCausalLM.from_pretrained(case.path, dtype="float32", use_cache=False)
        pad = tf.DataCollatorForSeq2Seq(tokenizer)
    task = "SEQ_CLS" if case.classifies else "CAUSAL_LM"
    return get_peft_model(base, LoraConfig(r=8, target_modules=list(case.targets), task_type=task)), pad


def run_loop(case: Case, job: Job, end_round: Callable[[], None]) -> None:
    import torch

    model, pad = load_peft_model(case, job)

    def split(texts: list[Any]) -> list[Any]:
        return [pad(texts[first : first + case.batch_size]) for first in range(0, len(texts), case.batch_size)]

    test = split(job["test"])
    rounds = [[split(own) for own in texts] for texts in job["rounds"]]
    for clients in rounds:
        for batches in clients:
            optimizer = torch.optim.AdamW([weight for weight in model.train().parameters() if weight.requires_grad])
            for batch in batches:
                model(**batch).loss.backward()
                optimizer.step()
                optimizer.zero_grad()
        with torch.no_grad():
            for batch in test:
                float(model.eval()(**batch).loss)
        end_round()


def run_trl(case: Case, job: Job, end_round: Callable[[], None]) -> None:
    import transformers as tf
    import trl
    from datasets import Dataset

    model, pad = load_peft_model(case, job)
    settings = {
        "per_device_train_batch_size": case.batch_size,
        "per_device_eval_batch_size": case.batch_size,
        "num_train_epochs": 1,
        "train_sampling_strategy": "group_by_length",
        "gradient_checkpointing": False,
        "bf16": False,
        "use_cpu": True,
        "max_grad_norm": 0,
        "save_strategy": "no",
        "report_to": "none",
    }
    test = Dataset.from_list(job["test"])
    if case.classifies:
        trainer = tf.Trainer(model, tf.TrainingArguments(**settings), pad, test, test)
    else:
        config = trl.SFTConfig(**settings, dataset_kwargs={"skip_prepare_dataset": True})
        trainer = trl.SFTTrainer(model, config, pad, test, test, pad.tokenizer)
    for texts in job["rounds"]:
        for own in texts:
            trainer.train_dataset = Dataset.from_list(own)
            trainer.train()
        trainer.evaluate()
        end_round()


PADDED = "fedsim with `client.lane: 1`"
SYSTEMS: dict[str, Callable[..., None]] = {
    "Plain loop": run_loop,
    "fedsim": run_fedsim,
    PADDED: partial(run_fedsim, client__lane=1),
    "TRL": run_trl,
}


def run_system(system: str, name: str, options: argparse.Namespace) -> None:
    """Train in this process. After each round, report its seconds and the peak memory, and wait for the next turn."""
    os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
    os.chdir(options.folder)
    clock = time.process_time if options.cpu else time.perf_counter
    began = clock()

    def end_round() -> None:
        nonlocal began
        # `ru_maxrss` would count the parent's memory at the fork.
        peak = 1024 * int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])
        print(f"\n{REPORT} {clock() - began} {peak}", flush=True)
        sys.stdin.readline()
        began = clock()

    SYSTEMS[system](CASES[name], json.loads(Path("job.json").read_text()), end_round)


def time_rounds(system: str, name: str, folder: str, environment: dict[str, str]) -> Iterator[tuple[float, int]]:
    """Start a system's process, and let it train one round for each result that is asked for."""
    command = [sys.executable, "-m", __spec__.name, *sys.argv[1:], "--run", system, name, "--folder", folder]
    output = ""
    with Popen(command, stdin=PIPE, stdout=PIPE, stderr=STDOUT, text=True, env=environment) as child:
        assert child.stdout is not None
        for line in child.stdout:
            output += line
            if line.startswith(REPORT):
                seconds, peak = line.split()[-2:]
                yield float(seconds), int(peak)
                print(file=child.stdin, flush=True)
    if child.returncode:
        sys.exit(f"{system} failed:\n{output[-3000:]}")


def measure(name: str, systems: list[str], options: argparse.Namespace, environment: dict[str, str]) -> list[str]:
    """Return a case's row of the table."""
    rounds = []
    with TemporaryDirectory() as folder:
        Path(folder, "job.json").write_text(json.dumps(prepare_job(CASES[name], options, Path(folder))))
        for results in zip(*(time_rounds(system, name, folder, environment) for system in systems), strict=True):
            rounds.append(results)
            print(name, f"round {len(rounds)}:", *(f"{seconds:.1f} s" for seconds, _ in results), file=sys.stderr)
    (plain, *others), peaks = np.transpose(rounds[1:])
    speeds = [f"{median(plain):.1f} s", *(f"{median(plain / seconds):.2f} times" for seconds in others)]
    cells = [f"{speed}, {peak[-1] / 1e9:.2f} GB" for speed, peak in zip(speeds, peaks, strict=True)]
    return [CASES[name].path.partition("/")[2], *cells]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", default=list(CASES))
    parser.add_argument("--banking77", help="a CSV file with the columns text and category")
    parser.add_argument("--alpaca", help="a JSON file with the keys instruction, input and output")
    parser.add_argument("--equal", action="store_true", help="draw texts of one length")
    parser.add_argument("--trl", action="store_true", help="also time TRL's trainer")
    parser.add_argument("--rounds", type=int, default=3, help="the number of timed rounds")
    parser.add_argument("--cpu", action="store_true", help="count CPU time, for a rough idea on a busy machine")
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    parser.add_argument("--run", nargs=2, help=argparse.SUPPRESS)
    parser.add_argument("--folder", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.run:
        run_system(*options.run, options)
        return
    if options.equal and (options.banking77 or options.alpaca):
        parser.error("--equal draws its own texts; leave out the files")
    # Importing fedsim sets variables for MKL, which the other systems must not inherit.
    environment = os.environ | {"OMP_NUM_THREADS": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
    from benchmarks.report import publish, table

    systems = [system for system in SYSTEMS if {PADDED: options.equal, "TRL": options.trl}.get(system, True)]
    rows = [measure(name, systems, options, environment) for name in options.cases]
    header = ["Speed, peak memory", *systems]
    publish("Texts of equal length" if options.equal else "Fine-tuning", table(header, rows), options.save)


if __name__ == "__main__":
    main()
