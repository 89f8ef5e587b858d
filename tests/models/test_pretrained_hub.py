"""Models on the Hugging Face hub, with the real client and a hub on the loopback interface."""

import json
import re
import shutil
import threading
from hashlib import sha1
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.util import find_spec
from pathlib import Path
from urllib.parse import unquote

import pytest

from fedsim.core import ScenarioError
from fedsim.models.huggingface import HuggingFace
from fedsim.models.pretrained.files import _download_from_hub

COMMIT = "a" * 40
MODEL = {"config.json": "{}", "model.safetensors": "weights", "tokenizer_config.json": "{}"}


class Hub(BaseHTTPRequestHandler):
    def do_GET(self):
        files, status, headers = self.server.files, 200, {}
        if "/tree/" in self.path:
            listing = [
                {"type": "file", "path": name, "size": len(text), "oid": "b" * 40} for name, text in files.items()
            ]
            body = json.dumps(listing)
        elif self.path.startswith("/api/models/"):
            body = json.dumps({"id": "lab/tiny", "sha": COMMIT, "siblings": [{"rfilename": name} for name in files]})
        elif self.server.is_gated:
            status, body, headers = 403, "{}", {"X-Error-Code": "GatedRepo"}
        else:
            body = files[unquote(self.path.partition(f"/{COMMIT}/")[2])]
            headers = {"X-Repo-Commit": COMMIT, "ETag": sha1(body.encode()).hexdigest()}
        self.send_response(status)
        for name, value in (headers | {"Content-Length": str(len(body))}).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body.encode())

    def do_HEAD(self):
        self.do_GET()

    def log_message(self, *arguments):
        pass


@pytest.fixture
def hub(tmp_path, monkeypatch):
    from huggingface_hub import constants

    server = ThreadingHTTPServer(("127.0.0.1", 0), Hub)
    server.files, server.is_gated = dict(MODEL), False
    server.snapshot = tmp_path / "models--lab--tiny/snapshots" / COMMIT
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    address = f"http://127.0.0.1:{server.server_port}"
    monkeypatch.setattr(constants, "ENDPOINT", address)
    monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", address + "/{repo_id}/resolve/{revision}/{filename}")
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", True)
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", True)
    yield server
    server.shutdown()
    server.server_close()
    _download_from_hub.cache_clear()


def list_hashed_files(**options):
    _download_from_hub.cache_clear()
    model = HuggingFace(path="lab/tiny", **{"head": "causal_lm"} | options)
    return {role.partition(":")[2] for role in model.inputs(".")["path"]}


@pytest.mark.parametrize("knows_listing", [False, True])
@pytest.mark.parametrize("revision", [None, COMMIT])
@pytest.mark.slow
def test_a_model_that_transformers_cached_is_the_same_offline(hub, tmp_path, monkeypatch, revision, knows_listing):
    from huggingface_hub import snapshot_download

    read = {*MODEL, "tokenizer.json"}
    unused = ["modules.json", "generation_config.json", "vocab.txt", "model.fp16.safetensors", "eval_results.txt"]
    hub.files |= dict.fromkeys(["tokenizer.json", "preprocessor_config.json", *unused], "{}")
    snapshot_download("lab/tiny", allow_patterns=list(read))
    if not knows_listing:
        hub.snapshot = Path(shutil.copytree(hub.snapshot.parents[1], tmp_path / "copy/models--lab--tiny"))
        shutil.rmtree(hub.snapshot / "trees", ignore_errors=True)
        hub.snapshot /= f"snapshots/{COMMIT}"
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "copy"))
    with monkeypatch.context() as offline:
        offline.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
        assert list_hashed_files(revision=revision) == read
    assert list_hashed_files(revision=revision) == read
    assert (hub.snapshot / "modules.json").is_file()
    assert list_hashed_files(head="image_classification") == {
        "config.json",
        "model.safetensors",
        "preprocessor_config.json",
    }


def test_shards_and_remote_code_are_hashed_if_they_are_used(hub):
    del hub.files["model.safetensors"]
    hub.files |= {
        "config.json": '{"auto_map": {"AutoModel": "net.Net"}}',
        "net.py": "from .layers import Layer",
        "layers.py": "",
        "model.safetensors.index.json": '{"weight_map": {"w": "model-1.safetensors"}}',
        "model-1.safetensors": "weights",
    }
    used = set(hub.files)
    hub.files |= {"convert.py": "", "model-old.safetensors": "weights"}
    assert list_hashed_files(trust_remote_code=True) == used


def test_every_file_that_a_tokenizer_of_transformers_names_is_downloaded_and_hashed(hub):
    library = Path(find_spec("transformers").origin).parent
    sources = "".join(path.read_text() for path in library.glob("models/*/tokenization_*.py"))
    tables = "".join(re.findall(r"(?i)vocab_files_names = \{[^}]*\}", sources))
    names = set(re.findall(r'": "([\w.-]+)"', tables)) - {"tokenizer.json"}
    assert {"bpe.codes", "source.spm"} <= names
    hub.files |= dict.fromkeys([*names, "additional_chat_templates/tools.jinja"], "{}")
    needed = set(hub.files)
    hub.files |= {"onnx/config.json": "{}", "tf_model.h5": "weights"}
    assert list_hashed_files() == needed
    assert not any((hub.snapshot / name).exists() for name in ("onnx", "tf_model.h5"))


def test_a_gated_model_gets_the_advice_to_request_access(hub):
    hub.is_gated = True
    with pytest.raises(ScenarioError, match=r"model\.path: .* gated"):
        list_hashed_files()
