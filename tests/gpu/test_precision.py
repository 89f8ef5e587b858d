"""`engine.tf32` decides a GPU's precision, and stored runs keep theirs."""

import re
from pathlib import Path

import pytest
import torch

import fedsim
from fedsim.clients.kernels.sequential import SequentialKernel
from fedsim.core.file_formats import KEY
from tests.gpu.scenarios import run, scenario


def read_flags():
    return torch.backends.cudnn.allow_tf32, torch.backends.cuda.matmul.allow_tf32


@pytest.mark.parametrize("deterministic", [True, False])
@pytest.mark.parametrize(
    ("tf32", "expected"), [(None, (True, False)), (True, (True, True)), (False, (False, False))], ids=str
)
def test_only_tf32_decides_the_precision(tf32, expected, deterministic):
    before, during = read_flags(), set()
    options = {"engine__tf32": tf32, "engine__deterministic": deterministic}
    run(scenario(rounds=1), callbacks=lambda *_: during.add(read_flags()), **options)
    assert during == {expected}
    assert read_flags() == before


def test_the_keys_override_what_a_model_sets_when_it_is_built():
    during = set()

    def build():
        torch.backends.cudnn.benchmark = torch.backends.cuda.matmul.allow_tf32 = True
        return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))

    def note(*_):
        during.add((*read_flags(), torch.backends.cudnn.benchmark))

    run(scenario(model={"name": build}), callbacks=note, engine__tf32=False)
    assert during == {(False, False, False)}


@pytest.mark.parametrize("deterministic", [True, False])
def test_a_run_of_release_0_13_resumes_with_its_precision(deterministic, monkeypatch):
    folder = Path(
        run(scenario({"lane": 1}, rounds=1, checkpoint={"every": 1}), engine__deterministic=deterministic)["folder"]
    )
    for path in folder / ".run.json", folder / "scenario.yaml":
        text, count = re.subn(rf'({KEY}"?: )\d+', r"\g<1>12", path.read_text())
        assert count
        path.write_text(re.sub(r',\s*"tf32": null|\n *tf32: null', "", text))
    during, train = set(), SequentialKernel.train
    monkeypatch.setattr(
        SequentialKernel, "train", lambda *given, **more: during.add(read_flags()) or train(*given, **more)
    )
    fedsim.resume(folder, rounds=2)
    assert during == {(not deterministic, not deterministic)}
