"""Find the files of a pretrained model, in a folder or on the Hugging Face hub."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from fnmatch import fnmatch
from functools import cache
from pathlib import Path

from fedsim.core import ScenarioError
from fedsim.core.config.inputs import place_of

_SETTINGS = ("*.json", "*.txt", "*.model", "*.jinja", "*.tiktoken")
"""The files of the configuration, the tokenizer and the image processor."""
_WEIGHTS = ("model*.safetensors", "pytorch_model*.bin")
"""The formats of the weights, in order of preference. Only one of them is downloaded."""


@dataclass(frozen=True)
class Snapshot:
    """The files of a model on this machine.

    Attributes
    ----------
    commit : the commit on the hub; None for a folder of the user.
    files : the names of the downloaded files.
    """

    folder: Path
    commit: str | None = None
    files: tuple[str, ...] = ()

    def is_complete(self) -> bool:
        """Return whether the downloaded files are on this machine."""
        return all((self.folder / name).is_file() for name in self.files)


def is_folder_path(path: str, folder: str) -> bool:
    """Return whether `model.path` means a folder. Otherwise it is a name on the hub, such as `owner/model`."""
    return (
        path.startswith((".", "/", "~")) or path.endswith("/") or path.count("/") > 1 or place_of(path, folder).exists()
    )


def check_model_folder(place: Path) -> Iterator[str]:
    """Yield a message if a folder does not hold a model."""
    if not place.is_dir():
        yield f"{place} {'is a file' if place.exists() else 'does not exist'}; give a model's folder or its hub name"
    elif (place / "adapter_config.json").is_file():
        yield f"{place} holds an adapter; give the base model, or a model with the adapter merged into it"
    elif not (place / "config.json").is_file():
        yield f"{place} has no config.json; give a folder that `save_pretrained` wrote"
    elif not any(next(place.glob(pattern), None) for pattern in _WEIGHTS):
        yield f"{place} has no weights (model.safetensors or pytorch_model.bin)"


def find_snapshot(path: str, folder: str, revision: str | None, *, with_code: bool) -> Snapshot:
    """Return the files of a model. A model on the hub is downloaded into the cache of `huggingface_hub`.

    Parameters
    ----------
    path, revision : the keys of `model`.
    folder : where a relative path starts.
    with_code : whether to download the model's Python files too.

    Raises
    ------
    ScenarioError : there is no such model, or it cannot be downloaded.
    """
    if not is_folder_path(path, folder):
        return _download(path, revision, with_code)
    place = place_of(path, folder).absolute()
    for problem in check_model_folder(place):
        raise ScenarioError(f"model.path: {problem}")
    return Snapshot(place)


@cache  # All runs of a study use the same commit, and the hub is asked once.
def _download(name: str, revision: str | None, with_code: bool) -> Snapshot:
    from huggingface_hub import snapshot_download, try_to_load_from_cache
    from huggingface_hub.errors import RevisionNotFoundError

    for weights in _WEIGHTS:
        patterns = [*_SETTINGS, weights, *(["*.py"] if with_code else [])]
        try:
            is_cached = isinstance(try_to_load_from_cache(name, "config.json", revision=revision), str)
            with _hide_progress_bars() if is_cached else nullcontext():
                found = snapshot_download(name, revision=revision, allow_patterns=patterns, ignore_patterns=["*/*"])
        except RevisionNotFoundError as error:
            raise ScenarioError(f"model.revision: {name} has no branch, tag or commit {revision!r}") from error
        except Exception as error:  # The client raises errors of its own, of its HTTP library and of the system.
            reason = str(error).strip().split("\n")[0]
            raise ScenarioError(
                f"model.path: {name} is not a folder, and cannot be downloaded from the Hugging Face hub ({reason}); "
                "check the name and the network, or log in with `hf auth login` if the model is private"
            ) from error
        place = Path(found)
        if next(place.glob(weights), None) is not None:
            break
    for problem in check_model_folder(place):
        raise ScenarioError(f"model.path: {name} is not a model of the transformers library: {problem}")
    files = (one.name for one in place.iterdir() if any(fnmatch(one.name, pattern) for pattern in patterns))
    return Snapshot(place, place.name, tuple(sorted(files)))


@contextmanager
def _hide_progress_bars() -> Iterator[None]:
    from huggingface_hub.utils.tqdm import are_progress_bars_disabled, disable_progress_bars, enable_progress_bars

    if are_progress_bars_disabled() or "HF_HUB_DISABLE_PROGRESS_BARS" in os.environ:
        yield
        return
    disable_progress_bars()
    try:
        yield
    finally:
        enable_progress_bars()
