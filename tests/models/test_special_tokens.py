"""Token types and special tokens that a pretrained model cannot take are handled before training."""

import json
from pathlib import Path

import numpy as np
import pytest

import fedsim
from fedsim.core import ScenarioError
from tests.engine.matrix import full_except
from tests.models.families import create_scenario, draw_texts, load_data, read_tokens, save_model

pytestmark = pytest.mark.slow  # Importing transformers takes seconds.


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def draw_rows(*insertions):
    texts = draw_texts(8)
    for number, token in enumerate(insertions, start=2):
        texts[number] = f"oak {token} {texts[number]}"
    return [{"q": text, "a": "elm fir", "y": number % 2} for number, text in enumerate(texts)]


def test_a_token_type_that_the_model_lacks_is_named():
    save_model("bert", type_vocab_size=1)
    load_data(draw_rows(), {"text": "q", "label": "y"})
    with pytest.raises(ScenarioError, match=r"model\.path.*token_type_ids"):
        load_data(draw_rows(), {"text": "q", "text_pair": "a", "label": "y"})


def test_a_key_that_the_architecture_does_not_read_refuses_nothing():
    save_model("xlnet")
    inputs = ["input_ids", "token_type_ids", "attention_mask"]
    for name, keys in ("config", {"type_vocab_size": 1}), ("tokenizer_config", {"model_input_names": inputs}):
        path = Path(f"model/{name}.json")
        path.write_text(json.dumps(json.loads(path.read_text()) | keys))
    data = load_data(draw_rows(), {"text": "q", "text_pair": "a", "label": "y"})
    assert max(map(max, read_tokens(data, "token_type_ids"))) > 0


@pytest.mark.parametrize(
    ("family", "columns"),
    full_except(
        [
            ("bart", {"text": "q", "label": "y"}),
            ("bart", {"text": "a", "text_pair": "q", "label": "y"}),
            ("roberta", {"text": "q", "label": "y"}),
            ("gpt2", {"text": "q", "label": "y"}),
            ("llama", {"text": "q"}),
            ("qwen2", {"prompt": "a", "response": "q"}),
        ],
        0,
        1,
        3,
    ),
)
def test_a_text_with_special_tokens_trains(family, columns, caplog):
    save_model(family, "AutoModel" if "label" in columns else "AutoModelForCausalLM")
    run = fedsim.run(create_scenario(draw_rows("</s>", "<s>x</s>", "<pad>", "<unk>"), columns), client__batch_size=8)
    assert np.isfinite(run.final["test_loss"])
    assert ("4 of 16 rows contain" in caplog.text) == (family == "bart")


def test_token_ids_with_unequally_many_end_tokens_are_refused():
    save_model("bart")
    ids = np.tile([1, 7, 8, 9, 2], (8, 1))
    ids[5, 2] = 2
    examples = ids, np.arange(8) % 2
    scenario = create_scenario([], {"label": "y"}) | {
        "data": {"dataset": {"train": examples, "test": examples}, "clients": 1}
    }
    with pytest.raises(ScenarioError, match=r"model\.path.*end token"):
        fedsim.run(scenario)
