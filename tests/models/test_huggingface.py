"""`model: huggingface`, checked against transformers and peft themselves."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from sklearn.datasets import load_digits

import fedsim
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.core.errors import InputsChangedError
from tests.models.pretrained import VOCABULARY, save_model, write_table

pytestmark = pytest.mark.slow  # Importing transformers and peft takes seconds.

CLASSIFY = {"text": "review", "label": "stars"}
ANSWER = {"prompt": "review", "response": "answer"}


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    root = tmp_path_factory.mktemp("models")

    def find(kind, dropout=0.0):
        folder = root / f"{kind}-{dropout}"
        return str(folder) if folder.exists() else save_model(kind, folder, dropout)

    return find


@pytest.fixture
def rows(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return write_table("train.jsonl", 24, 0), write_table("test.jsonl", 12, 1)


def create_scenario(path, columns, **model):
    head = "sequence_classification" if "label" in columns else "causal_lm"
    return {
        "name": "tune",
        "rounds": 2,
        "data": {"dataset": "table", "path": "train.jsonl", "test_path": "test.jsonl", "client": "author", **columns},
        "model": {"name": "huggingface", "path": path, "head": head, **model},
        "client": {"local_steps": 2, "batch_size": 4, "lr": 0.3},
        "evaluate": {"batch_size": 5},
        "engine": {"kind": "serial"},
    }


def load_base(path, columns, **options):
    from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification

    if "label" in columns:
        return AutoModelForSequenceClassification.from_pretrained(path, num_labels=3, **options)
    return AutoModelForCausalLM.from_pretrained(path, **options)


def create_batch(path, columns, rows):
    """Tokenize rows as a user of transformers would, with labels that its models shift themselves."""
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(path)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    starts = texts = [row["review"] for row in rows]
    if "prompt" in columns and tokenizer.chat_template:
        turns = [
            [{"role": "user", "content": row["review"]}, {"role": "assistant", "content": row["answer"]}]
            for row in rows
        ]
        texts = tokenizer.apply_chat_template(turns, tokenize=False)
        starts = tokenizer.apply_chat_template([one[:1] for one in turns], tokenize=False, add_generation_prompt=True)
    elif "label" not in columns:
        texts = [f"{row['review']}{row['answer'] if 'prompt' in columns else ''} [END]" for row in rows]
    batch = tokenizer(texts, padding=True, return_tensors="pt", return_token_type_ids=False)
    if "label" in columns:
        return {**batch, "labels": torch.tensor([row["stars"] // 2 for row in rows])}
    labels = batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)
    for place, start in enumerate(starts if "prompt" in columns else ()):
        labels[place, : len(tokenizer(start)["input_ids"])] = -100
    return {**batch, "labels": labels}


def assert_same_metrics(final, model, batch, tolerance=1e-5):
    with torch.no_grad():
        output = model.eval()(**batch)
    guesses, labels = output.logits.argmax(-1), batch["labels"]
    if labels.ndim == 2:
        guesses, labels = guesses[:, :-1], labels[:, 1:]
    assert final["test_loss"] == pytest.approx(float(output.loss), rel=tolerance)
    assert final["test_accuracy"] == int((guesses == labels).sum()) / int((labels >= 0).sum())


@pytest.mark.parametrize(
    ("kind", "columns", "targets"), [("bert", CLASSIFY, ["query", "value"]), ("gpt2", ANSWER, ["c_attn"])]
)
def test_one_client_equals_a_plain_peft_loop(models, rows, kind, columns, targets):
    from peft import LoraConfig, PeftModel, get_peft_model, get_peft_model_state_dict, set_peft_model_state_dict
    from safetensors.torch import load_file

    path, rows = models(kind), rows[0]
    scenario = create_scenario(path, columns, lora={"rank": 2, "alpha": 4, "targets": targets})
    scenario["data"] |= {"client": None, "clients": 1}
    scenario["client"] = {"local_steps": 3, "batch_size": 24, "optimizer": "adamw", "lr": 0.01, "weight_decay": 0.01}
    start = fedsim.run(scenario, out="start", rounds=1, client__lr=0)
    run = fedsim.run(scenario, out="run")

    task = "SEQ_CLS" if "label" in columns else "CAUSAL_LM"
    config = LoraConfig(r=2, lora_alpha=4, target_modules=targets, task_type=task, fan_in_fan_out=kind == "gpt2")
    model, batch = get_peft_model(load_base(path, columns), config).train(), create_batch(path, columns, rows)
    set_peft_model_state_dict(model, load_file(start.folder / "adapter/adapter_model.safetensors"))
    for _ in range(2):
        optimizer = torch.optim.AdamW([one for one in model.parameters() if one.requires_grad], lr=0.01)
        for _ in range(3):
            optimizer.zero_grad()
            model(**batch).loss.backward()
            optimizer.step()
    trained = load_file(run.folder / "adapter/adapter_model.safetensors")
    torch.testing.assert_close(trained, get_peft_model_state_dict(model), rtol=0, atol=1e-5)
    assert all(one.abs().max() > 0.01 for name, one in trained.items() if "lora_B" in name)

    test = create_batch(path, columns, [json.loads(line) for line in Path("test.jsonl").read_text().splitlines()])
    assert_same_metrics(run.final, PeftModel.from_pretrained(load_base(path, columns), run.folder / "adapter"), test)
    with np.load(run.folder / "params.npz") as saved:
        assert len(saved.files) == len(trained)
    assert not (run.folder / "merged").exists()
    assert {"transformers", "tokenizers", "peft"} <= run.summary["versions"].keys()


@pytest.mark.parametrize(
    ("kind", "columns", "options"),
    [("gpt2", ANSWER, {}), ("gpt2", {"text": "review"}, {}), ("llama", ANSWER, {"dtype": "float32"})],
    ids=["responses", "documents", "chat template"],
)
def test_the_loss_at_round_0_is_that_of_transformers(models, rows, kind, columns, options):
    run = fedsim.run(create_scenario(models(kind), columns, lora={}, **options), out="run", rounds=1)
    first = run.rounds[run.rounds["round"] == 0].set_index("metric").value
    batch = create_batch(models(kind), columns, rows[1])
    assert_same_metrics(first, load_base(models(kind), columns, **options), batch)
    assert first["test_perplexity"] == pytest.approx(np.exp(first["test_loss"]), rel=1e-6)


@pytest.mark.parametrize(
    ("kind", "columns", "lora"),
    [("bert", CLASSIFY, {"method": "ffa"}), ("gpt2", CLASSIFY, {"train": ["ln_f"]}), ("llama", CLASSIFY, {})],
    ids=["a frozen factor", "a decoder and a trained layer", "a base in bfloat16"],
)
def test_peft_alone_loads_the_adapter(models, rows, kind, columns, lora):
    from peft import PeftModel

    run = fedsim.run(create_scenario(models(kind), columns, lora=lora, save="all"), out="run")
    base = load_base(models(kind), columns, pad_token_id=0 if kind == "bert" else 4)
    model, batch = PeftModel.from_pretrained(base, run.folder / "adapter"), create_batch(models(kind), columns, rows[1])
    # peft rounds the head to the base's bfloat16.
    assert_same_metrics(run.final, model, batch, 2e-2 if kind == "llama" else 1e-5)
    assert any("embed" in name or "wte" in name for name in np.load(run.folder / "params.npz").files)


@pytest.mark.parametrize(
    ("kind", "columns", "options"),
    [
        ("bert", CLASSIFY, {}),
        pytest.param("gpt2", ANSWER, {}, marks=pytest.mark.full),
        ("gpt2", ANSWER, {"lora": {"method": "fedex"}}),
        ("gpt2", ANSWER, {"lora": {"train": ["lm_head"]}}),
    ],
    ids=["whole classifier", "whole language model", "fedex", "a head that is tied to the embedding"],
)
def test_transformers_alone_loads_the_merged_model(models, rows, kind, columns, options):
    run = fedsim.run(create_scenario(models(kind), columns, **options), out="run")
    merged = run.folder / "merged"
    model = load_base(merged, columns)
    assert_same_metrics(run.final, model, create_batch(merged, columns, rows[1]))
    assert "label" not in columns or model.config.id2label == {0: "1", 1: "3", 2: "5"}
    assert not (run.folder / "adapter").exists()
    assert "merged/model.safetensors" in run.summary["files"]
    assert not fedsim.open_run(run.folder).load_model().training


def test_a_base_from_another_file_is_written_merged(models, rows):
    from safetensors.torch import save_file

    weights = load_base(models("bert"), CLASSIFY).state_dict()
    save_file({name: value / 2 for name, value in weights.items()}, "base.safetensors")
    run = fedsim.run(create_scenario(models("bert"), CLASSIFY, lora={}, init={"file": "base.safetensors"}), out="run")
    merged = run.folder / "merged"
    assert_same_metrics(run.final, load_base(merged, CLASSIFY), create_batch(merged, CLASSIFY, rows[1]))


@pytest.mark.parametrize(("path", "warns"), [("book.txt", True), ("ids.npy", False)])
def test_characters_as_token_ids_get_a_warning(models, rows, capfd, path, warns):
    Path("book.txt").write_text("abc" * 99)
    np.save("ids.npy", np.arange(297) % 3)
    scenario = create_scenario(models("gpt2"), ANSWER) | {"data": {"dataset": "text", "path": path, "clients": 2}}
    Path("s.yaml").write_text(yaml.safe_dump(scenario))
    capfd.readouterr()
    assert main(["validate", "s.yaml"]) == 0
    assert ("data.dataset" in "".join(capfd.readouterr())) == warns


def test_the_data_command_names_the_client_column(models, rows, capsys):
    Path("s.yaml").write_text(yaml.safe_dump(create_scenario(models("bert"), CLASSIFY)))
    assert main(["data", "s.yaml"]) == 0
    title = capsys.readouterr().out.splitlines()[0]
    assert "author" in title
    assert "iid" not in title


def test_only_the_head_trains(models, rows):
    run = fedsim.run(create_scenario(models("bert"), CLASSIFY, train="head"), out="run")
    saved, model = np.load(run.folder / "params.npz"), load_base(models("bert"), CLASSIFY)
    assert saved.files == ["classifier.weight", "classifier.bias"]
    model.load_state_dict({name: torch.from_numpy(saved[name]) for name in saved.files}, strict=False)
    assert_same_metrics(run.final, model, create_batch(models("bert"), CLASSIFY, rows[1]))


@pytest.mark.parametrize(
    ("kind", "options"),
    [("vit", {"lora": {"targets": "all-linear"}}), pytest.param("resnet", {}, marks=pytest.mark.full)],
)
def test_images_pass_through_the_models_own_processor(models, rows, kind, options):
    from peft import PeftModel
    from PIL import Image
    from transformers import AutoImageProcessor, AutoModelForImageClassification

    digits = load_digits()
    x, y = (digits.images[:40] * 15).astype(np.uint8), digits.target[:40] % 3
    np.savez("images.npz", x=x[:30], y=y[:30], x_test=x[30:], y_test=y[30:])
    scenario = create_scenario(models(kind), {}, head="image_classification", **options)
    scenario["data"] = {"dataset": "npz", "path": "images.npz", "clients": 2, "divide_by": 255, "normalise": "channel"}
    run = fedsim.run(scenario, out="run")
    path = models(kind) if options else run.folder / "merged"
    model = AutoModelForImageClassification.from_pretrained(path, num_labels=3, ignore_mismatched_sizes=True)
    model = PeftModel.from_pretrained(model, run.folder / "adapter") if options else model
    images = [Image.fromarray(one).convert("RGB") for one in x[30:]]
    batch = AutoImageProcessor.from_pretrained(path)(images, return_tensors="pt")
    assert_same_metrics(run.final, model, {**batch, "labels": torch.from_numpy(y[30:])})
    with pytest.raises(ScenarioError, match="divide_by"):
        fedsim.run(scenario, out="unscaled", data__divide_by=1)


def test_labels_that_equal_the_inputs_are_shifted_as_in_transformers(models, rows):
    scenario = create_scenario(models("gpt2"), ANSWER, lora={})
    scenario["data"] |= {"client": None, "clients": 2}
    train, test = (create_batch(models("gpt2"), ANSWER, part) for part in rows)
    tokenized = fedsim.run(scenario, out="tokenized", data={"dataset": (train, test), "clients": 2})
    assert tokenized.summary["params_sha256"] == fedsim.run(scenario, out="table").summary["params_sha256"]


def test_long_rows_are_cut_and_keep_their_response(models, rows, caplog):
    from fedsim.engine.experiment import build_experiment
    from fedsim.scenario import from_dict

    scenario = create_scenario(models("gpt2"), ANSWER | {"max_length": 4}, lora={})
    data = build_experiment(from_dict(scenario)).data
    assert data.target_shape == (4,)
    assert data.num_classes == VOCABULARY
    assert ((data.y >= 0).sum(1) >= 2).all()
    assert "data.max_length" in caplog.text
    classified = build_experiment(from_dict(create_scenario(models("bert"), CLASSIFY | {"max_length": 4}))).data
    assert (classified.x[:, 0] == 2).all()
    assert (classified.x[:, 3] == 3).all()  # [SEP] still ends the row.


def test_roberta_accepts_two_tokens_fewer_than_it_has_positions(models, rows):
    from fedsim.models.huggingface import HuggingFace
    from fedsim.models.pretrained.tokenizing import TextEncoder

    model = HuggingFace(path=models("roberta"), head="sequence_classification")
    ids = TextEncoder(model, None).encode_classifier_inputs(["good " * 40]).ids
    assert len(ids[0]) == 30
    assert load_base(model.path, CLASSIFY)(torch.tensor(ids)).logits.shape == (1, 3)
    with pytest.raises(ScenarioError, match=r"data\.max_length.*30"):
        TextEncoder(model, 31)


def create_stale_scenario(models):
    scenario = create_scenario(models("gpt2", dropout=0.1), ANSWER, lora={"dropout": 0.1})
    scenario |= {"rounds": 3, "participation": {"kind": "bernoulli", "probabilities": 0.7}}
    return scenario | {"strategy": {"name": "fedstale"}, "checkpoint": {"every": 1}}


def assert_equals_serial_run(run, scenario):
    serial = fedsim.run(scenario, out="serial", engine__nodes=2)
    assert run.summary["params_sha256"] == serial.summary["params_sha256"]
    assert run.final == serial.final
    for name in ("adapter/adapter_model.safetensors", "adapter/adapter_config.json"):
        assert run.summary["files"][name] == serial.summary["files"][name]


def test_a_resumed_run_gives_identical_results(models, rows):
    scenario = create_stale_scenario(models)
    fedsim.run(scenario, out="resumed", rounds=1, engine__nodes=2)
    assert_equals_serial_run(fedsim.resume("resumed", rounds=3), scenario)


@pytest.mark.full  # Each host takes seconds to import transformers.
def test_hosts_give_identical_results(models, rows, two_hosts):
    scenario = create_stale_scenario(models)
    assert_equals_serial_run(fedsim.run(scenario, out="other", engine=two_hosts | {"nodes": 2}), scenario)


def test_the_hash_covers_the_pretrained_files(models, rows):
    for name in ("one", "other"):
        shutil.copytree(models("bert"), name)
    one, other = (
        fedsim.run(create_scenario(name, CLASSIFY), out=f"run-{name}", checkpoint={"every": 1})
        for name in ("one", "other")
    )
    assert one.summary["scenario_hash"] == other.summary["scenario_hash"]
    assert main(["verify", str(one.folder)]) == 0
    save_model("bert", "one", seed=1)
    with pytest.raises(InputsChangedError, match=r"model\.path"):
        fedsim.resume(one.folder, rounds=3)


def test_a_model_on_the_hub_is_hashed_file_by_file_and_pinned(models, rows, monkeypatch):
    snapshot = Path(shutil.copytree(models("gpt2"), "cache/0123abc")).absolute()
    (snapshot / "README.md").write_text("not part of the model")
    monkeypatch.setattr("huggingface_hub.snapshot_download", lambda name, **options: str(snapshot))
    run = fedsim.run(create_scenario("somebody/tiny", ANSWER, lora={}), out="run")
    hashed = {Path(one["path"]).name for one in run.summary["inputs"]}
    assert {"model.safetensors", "config.json", "tokenizer.json"} <= hashed
    assert "README.md" not in hashed
    settings = json.loads((run.folder / "adapter/adapter_config.json").read_text())
    assert (settings["base_model_name_or_path"], settings["revision"]) == ("somebody/tiny", "0123abc")


COMBINATIONS = {
    "gossip": {"strategy": {"name": "gossip", "topology": {"kind": "ring"}}},
    "probe and per-client evaluation": {
        "probe": {"every": 1},
        "evaluate__clients": "all",
        "data__test_per_client": 0.3,
    },
    "compression and privacy": {"uplink": {"codec": "qsgd"}, "client__clip_update": 1.0},
    "validation": {"validation": 0.25},
    "zeroth order": {"client": {"work": "zeroth_order", "samples": 2, "batch_size": 4, "lr": 0.01}},
    "fedsa": {"model__lora": {"method": "fedsa"}},
    "rolora and scaffold": {"model__lora": {"method": "rolora"}, "strategy": {"name": "scaffold"}},
    "accumulation": {"client__accumulate": 2, "client__gradient_checkpointing": True, "client__precision": "bfloat16"},
    "clusters": {"strategy": {"name": "ifca", "clusters": 2}},
}


@pytest.mark.full
@pytest.mark.parametrize("name", COMBINATIONS)
def test_a_language_model_combines_with_other_features(models, rows, name):
    run = fedsim.run(create_scenario(models("gpt2", 0.1), ANSWER, lora={}), out="run", **COMBINATIONS[name])
    assert run.status == "completed"
    assert (run.folder / "adapter/adapter_config.json").is_file()
    assert np.isfinite([value for key, value in run.final.items() if "loss" in key]).all()


@pytest.mark.full
def test_a_study_and_the_other_commands_take_a_table_of_text(models, rows, quick_studies):
    scenario = create_scenario(models("bert"), CLASSIFY, lora={}) | {"compare": ["fedavg", "fedstale"]}
    Path("s.yaml").write_text(yaml.safe_dump(scenario))
    for command in ("validate", "data", "plan", "compare --seeds 2 --parallel 1 --out study"):
        name, *options = command.split()
        assert main([name, "s.yaml", *options]) == 0, command
    assert len(list(Path("study").rglob("adapter_model.safetensors"))) == 4


@pytest.mark.full
def test_a_real_model_learns_to_classify(rows):
    from peft import PeftModel

    name = "sentence-transformers/all-MiniLM-L6-v2"
    lora = {"rank": 8, "alpha": 16, "targets": ["query", "value"], "method": "fedit"}
    for file, count in {"train.jsonl": 96, "test.jsonl": 30}.items():
        test = write_table(file, count, count)
    scenario = create_scenario(name, CLASSIFY | {"max_length": 128}, lora=lora)
    run = fedsim.run(scenario, out="run", client={"local_steps": 6, "batch_size": 8, "optimizer": "adamw", "lr": 0.01})
    assert run.final["test_accuracy"] > 0.7
    model = PeftModel.from_pretrained(load_base(name, CLASSIFY), run.folder / "adapter")
    assert_same_metrics(run.final, model, create_batch(name, CLASSIFY, test), 1e-4)


def create_net(save: str = "", **others):
    assert save == others.get("expected", "")
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.Tanh(), torch.nn.Linear(4, 2))


def create_plain_net():
    return create_net()


@pytest.mark.parametrize("method", ["fedit", "fedex"])
def test_a_custom_module_with_lora_is_written_too(rows, method):
    from peft import PeftModel
    from safetensors.torch import load_model

    x = torch.linspace(-1, 1, 60).view(20, 3).sin()
    data = {"dataset": (x, x[:, 0] > 0, x, x[:, 0] > 0), "clients": 2}
    scenario = create_scenario("", CLASSIFY) | {"data": data}
    scenario["model"] = {"name": create_plain_net, "lora": {"targets": ["0"], "train": ["2"], "method": method}}
    whole, small = fedsim.run(scenario, out="whole"), fedsim.run(scenario, out="small", model__save="trainable")
    names = [set(np.load(run.folder / "params.npz").files) for run in (whole, small)]
    assert names[0] - names[1] == {"0.base_layer.weight", "0.base_layer.bias"}
    model = create_net()
    if method == "fedit":
        model = PeftModel.from_pretrained(model, small.folder / "adapter")
    else:
        load_model(model, small.folder / "merged/model.safetensors")
    loss = torch.nn.functional.cross_entropy(model(x), (x[:, 0] > 0).long())
    assert small.final["test_loss"] == pytest.approx(loss.item(), rel=1e-5)
    for folder in ("whole", "small"):
        torch.testing.assert_close(fedsim.open_run(folder).load_model()(x), model(x))


def test_a_module_with_a_parameter_save_still_receives_it(rows):
    scenario = create_scenario("", CLASSIFY) | {
        "data": {"dataset": (torch.eye(3).repeat(4, 1), torch.arange(12) % 2), "clients": 2}
    }
    scenario["model"] = {"name": create_net, "save": "somewhere", "expected": "somewhere"}
    assert fedsim.run(scenario, out="run").status == "completed"


def damage_model(folder, change):
    config = json.loads((folder / "config.json").read_text())
    if change == "remote code":
        (folder / "code.py").write_text("open('ran', 'w')")
        config |= {"model_type": "own", "auto_map": {"AutoConfig": "code.Config"}}
    elif change == "more layers":
        config["num_hidden_layers"] = 2
    elif change == "cut weights":
        (folder / "model.safetensors").write_bytes((folder / "model.safetensors").read_bytes()[:999])
    elif change == "no tokenizer":
        for file in folder.glob("tokenizer*"):
            file.unlink()
    (folder / "config.json").write_text(json.dumps(config))


@pytest.mark.parametrize(
    ("change", "key"),
    [
        ("remote code", "model.trust_remote_code"),
        ("more layers", "model.path"),
        ("cut weights", "model.path"),
        ("no tokenizer", "model.path"),
        ("model.path=./missing", "model.path"),
        ("model.path=nobody/missing", "model.path"),
        ("model.revision=v1", "model.revision"),
        ("model.lora={targets: [qeury]}", "model.lora.targets"),
        ("model.lora={targets: [classifier]}", "model.lora.targets"),
        ("model.head=causal_lm data.label=null", "model.head"),
        ("model.head=causal_lm", "data.label"),
        ("model.head=image_classification", "model.head"),
        ("model.train=head model.lora={}", "model.train"),
        ("model.dtype=bfloat16", "model.dtype"),
        ("model={name: mlp}", "model.name"),
        ("data.max_length=33", "data.max_length"),
        ("data.text=reviews", "data.text"),
        ("data.text=null data.prompt=review", "data.response"),
        ("data.label=null", "data.label"),
        ("data.features=[stars]", "data.features"),
        ("no extra", "model.name"),
    ],
)
def test_bad_input_is_rejected_before_training(models, rows, capfd, monkeypatch, change, key):
    def fail_offline(name, **options):
        raise OSError("no such repository")

    monkeypatch.setattr("huggingface_hub.snapshot_download", fail_offline)
    if change == "no extra":
        monkeypatch.setattr("fedsim.models.huggingface.find_spec", lambda name: None)
    damage_model(Path(shutil.copytree(models("bert"), "base")), change)
    Path("s.yaml").write_text(yaml.safe_dump(create_scenario("base", CLASSIFY)))
    changes = change.replace(" model.", "|model.").replace(" data.", "|data.").split("|") if "=" in change else []
    capfd.readouterr()
    assert main(["run", "s.yaml", "--out", "run", *(f"--set={one}" for one in changes)]) == 2
    message = capfd.readouterr().err
    assert key in message
    assert "Traceback" not in message
    assert not Path("ran").exists()
    assert not Path("run/rounds.csv").exists()


@pytest.mark.full
@pytest.mark.parametrize("options", [{}, {"lora": {"rank": 2}}])
def test_the_trained_module_survives_torch_save(models, rows, options):
    module = fedsim.run(create_scenario(models("bert"), CLASSIFY, **options), rounds=1).load_model()
    torch.save(module, "model.pt")
    loaded = torch.load("model.pt", weights_only=False)
    torch.testing.assert_close(loaded.state_dict(), module.state_dict(), rtol=0, atol=0)


def test_a_frame_of_texts_needs_its_label_for_a_classifier(models, rows):
    import pandas as pd

    frame = pd.read_json("train.jsonl", lines=True).rename(columns={"stars": "label"})
    scenario = create_scenario(models("bert"), CLASSIFY) | {"data": {"dataset": frame, "text": "review", "clients": 2}}
    with pytest.raises(ScenarioError, match=r"data\.label"):
        fedsim.run(scenario, out="unlabeled")
    assert "test_accuracy" in fedsim.run(scenario, data__label="label", out="labeled").final
