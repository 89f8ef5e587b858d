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
from fedsim.core.config.input_files import resolve_path

_SETTINGS_PATTERNS = ("*.json", "*.txt", "*.model", "*.jinja", "*.tiktoken")
"""The name patterns of a model's files for its configuration, its tokenizer and its image processor."""
_WEIGHTS_PATTERNS = ("model*.safetensors", "pytorch_model*.bin")
"""The name patterns of a model's weight files, in order of preference. Only one format is downloaded."""


@dataclass(frozen=True)
class ModelFiles:
    """The location of a pretrained model's files on this machine.

    Attributes
    ----------
    commit : the model's commit hash on the Hugging Face hub, or None if the model is a local folder.
    files : the names of the downloaded files.
    """

    folder: Path
    commit: str | None = None
    files: tuple[str, ...] = ()

    def are_all_files_present(self) -> bool:
        """Return whether all downloaded files of the model exist on this machine."""
        return all((self.folder / name).is_file() for name in self.files)


def is_local_model_folder(path: str, folder: str) -> bool:
    """Return whether a pretrained model's `path` is a local folder, and not a Hugging Face name like `owner/model`."""
    return (
        path.startswith((".", "/", "~"))
        or path.endswith("/")
        or path.count("/") > 1
        or resolve_path(path, folder).exists()
    )


def check_model_folder(directory: Path) -> Iterator[str]:
    """Yield an error message if a folder does not hold a pretrained model in the format of transformers."""
    if not directory.is_dir():
        problem = "is a file" if directory.exists() else "does not exist"
        yield f"{directory} {problem}; give a model's folder or its hub name on Hugging Face"
    elif (directory / "adapter_config.json").is_file():
        yield f"{directory} holds only a peft adapter; give the base model, or a model with the adapter merged into it"
    elif not (directory / "config.json").is_file():
        yield f"{directory} has no config.json; give a folder that `save_pretrained` wrote"
    elif not any(next(directory.glob(pattern), None) for pattern in _WEIGHTS_PATTERNS):
        yield f"{directory} has no weights (model.safetensors or pytorch_model.bin)"


def find_model_files(path: str, folder: str, revision: str | None, *, with_code: bool) -> ModelFiles:
    """Locate the files of a pretrained model. A model on the hub is downloaded into the Hugging Face cache.

    Parameters
    ----------
    path, revision : the values of `model.path` and `model.revision`.
    folder : where a relative path starts.
    with_code : whether to download the model's Python files too.

    Raises
    ------
    ScenarioError : there is no such model, or it cannot be downloaded.
    """
    if not is_local_model_folder(path, folder):
        return _download_from_hub(path, revision, with_code)
    directory = resolve_path(path, folder).absolute()
    for problem in check_model_folder(directory):
        raise ScenarioError(f"model.path: {problem}")
    return ModelFiles(directory)


@cache  # All runs of a study use the same commit, and the hub is asked once.
def _download_from_hub(name: str, revision: str | None, with_code: bool) -> ModelFiles:
    from huggingface_hub import snapshot_download, try_to_load_from_cache
    from huggingface_hub.errors import RevisionNotFoundError

    for weights in _WEIGHTS_PATTERNS:
        patterns = [*_SETTINGS_PATTERNS, weights, *(["*.py"] if with_code else [])]
        try:
            is_cached = isinstance(try_to_load_from_cache(name, "config.json", revision=revision), str)
            with _hide_progress_bars() if is_cached else nullcontext():
                downloaded = snapshot_download(
                    name, revision=revision, allow_patterns=patterns, ignore_patterns=["*/*"]
                )
        except RevisionNotFoundError as error:
            raise ScenarioError(f"model.revision: {name} has no branch, tag or commit {revision!r}") from error
        except Exception as error:  # The client raises errors of its own, of its HTTP library and of the system.
            reason = str(error).strip().split("\n")[0]
            raise ScenarioError(
                f"model.path: {name} is not a folder, and cannot be downloaded from the Hugging Face hub ({reason}); "
                "check the name and the network, or log in with `hf auth login` if the model is private"
            ) from error
        directory = Path(downloaded)
        if next(directory.glob(weights), None) is not None:
            break
    for problem in check_model_folder(directory):
        raise ScenarioError(f"model.path: {name} is not a model of the transformers library: {problem}")
    files = (file.name for file in directory.iterdir() if any(fnmatch(file.name, pattern) for pattern in patterns))
    return ModelFiles(directory, directory.name, tuple(sorted(files)))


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
