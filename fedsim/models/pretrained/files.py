"""Find the files of a pretrained model, in a folder or on the Hugging Face hub."""

from __future__ import annotations

import json
import logging
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from fedsim.core import ScenarioError
from fedsim.core.config.input_files import resolve_path

_SETTINGS_PATTERNS = ("*.json", "*.txt", "*.model", "*.jinja", "*.tiktoken")
"""The small files that are always downloaded."""
_TEMPLATES_PATTERN = "additional_chat_templates/*.jinja"
_TOKENIZER_PATTERNS = (
    *("tokenizer.json", "tokenizer.*.json", "tokenizer_config.json", "special_tokens_map.json", "added_tokens.json"),
    *("chat_template.jinja", _TEMPLATES_PATTERN),
)
VOCABULARY_PATTERNS = (
    *("*vocab*", "merges.txt", "dict.txt", "*.model", "*.model.v*", "*.spm", "*.codes", "*.tokenizer", "*.tiktoken"),
    *("tekken.json", "emoji.json", "normalizer.json", "byte_maps.json", "word_shape.json", "word_pronunciation.json"),
)
"""The files from which a tokenizer without tokenizer.json is built. Asking transformers would import PyTorch."""
_IMAGE_PROCESSOR_FILES = ("preprocessor_config.json", "processor_config.json")
_WEIGHTS_PATTERNS = ("model*.safetensors", "pytorch_model*.bin")
"""The name patterns of a model's weight files, in order of preference. Only one format is downloaded."""


@dataclass(frozen=True)
class ModelFiles:
    """The location of a pretrained model's files on this machine.

    Attributes
    ----------
    commit : the model's commit hash on the Hugging Face hub, or None if the model is a local folder.
    files : the names of the downloaded files that transformers reads. They identify the model.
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


def find_model_files(
    path: str, folder: str, revision: str | None, *, with_code: bool, for_images: bool = False
) -> ModelFiles:
    """Locate the files of a pretrained model. A model on the hub is downloaded into the Hugging Face cache.

    Parameters
    ----------
    path, revision : the values of `model.path` and `model.revision`.
    folder : where a relative path starts.
    with_code : whether to download the model's Python files too.
    for_images : whether the model needs its image processor, and not its tokenizer.

    Raises
    ------
    ScenarioError : there is no such model, or it cannot be downloaded.
    """
    if not is_local_model_folder(path, folder):
        return _download_from_hub(path, revision, with_code, for_images)
    directory = resolve_path(path, folder).absolute()
    if problem := next(check_model_folder(directory), None):
        raise ScenarioError(f"model.path: {problem}")
    return ModelFiles(directory)


@cache  # All runs of a study use the same commit, and the hub is asked once.
def _download_from_hub(name: str, revision: str | None, with_code: bool, for_images: bool) -> ModelFiles:
    settings = ["config.json", *(_IMAGE_PROCESSOR_FILES if for_images else _TOKENIZER_PATTERNS)]
    optional = [*_SETTINGS_PATTERNS, *VOCABULARY_PATTERNS, *(["*.py"] if with_code else [])]
    try:
        for weights in _WEIGHTS_PATTERNS:
            with _allowing_unmatched_patterns():
                directory = _download_snapshot(name, revision, [*settings, weights], optional)
            if any(directory.glob(weights)):
                break
    except Exception as error:  # The client raises errors of its own, of its HTTP library and of the system.
        directory = _find_cached_snapshot(name, revision, settings, error)
    if problem := next(check_model_folder(directory), None):
        raise ScenarioError(f"model.path: {name} is not a model of the transformers library: {problem}")
    if not for_images and not (directory / "tokenizer.json").is_file():
        settings += VOCABULARY_PATTERNS
    files = _list_files(directory, settings)
    files += _list_code_files(directory, files) if with_code else []
    files += _list_weight_files(directory) or _list_files(directory, _WEIGHTS_PATTERNS)
    return ModelFiles(directory, directory.name, tuple(sorted(files)))


def _download_snapshot(name: str, revision: str | None, required: Sequence[str], optional: Sequence[str]) -> Path:
    from huggingface_hub import snapshot_download, try_to_load_from_cache

    is_cached = isinstance(try_to_load_from_cache(name, "config.json", revision=revision), str)
    patterns = [*required, *optional]
    with _hide_progress_bars() if is_cached else nullcontext():
        # A pattern's * also matches a slash, so the only folder that is needed is requested separately.
        folder = snapshot_download(name, revision=revision, allow_patterns=patterns, ignore_patterns=["*/*"])
    if _TEMPLATES_PATTERN in required:
        with _hide_progress_bars():
            snapshot_download(name, allow_patterns=[_TEMPLATES_PATTERN], revision=Path(folder).name)
    return Path(folder)


def _find_cached_snapshot(name: str, revision: str | None, required: list[str], error: Exception) -> Path:
    """Return the cached copy of a model whose download failed with `error`, or raise ScenarioError with the cause."""
    from huggingface_hub import snapshot_download
    from huggingface_hub.errors import GatedRepoError, RevisionNotFoundError

    if isinstance(error, RevisionNotFoundError):
        raise ScenarioError(f"model.revision: {name} has no branch, tag or commit {revision!r}") from error
    with suppress(OSError, ValueError):  # The client also checks that an earlier download was not interrupted.
        folder = Path(snapshot_download(name, revision=revision, allow_patterns=required, local_files_only=True))
        if _list_weight_files(folder):
            return folder
    if isinstance(error, GatedRepoError) or isinstance(error.__cause__, GatedRepoError):
        raise ScenarioError(
            f"model.path: {name} is gated; request access on its page on the Hugging Face hub, wait until it is "
            "granted, and log in to that account with `hf auth login`"
        ) from error
    reason = str(error).strip().split("\n")[0]
    raise ScenarioError(
        f"model.path: {name} is not a folder, and cannot be downloaded from the Hugging Face hub ({reason}); "
        "check the name and the network, or log in with `hf auth login` if the model is private"
    ) from error


def _list_files(directory: Path, patterns: Sequence[str]) -> list[str]:
    paths = (path for pattern in patterns for path in directory.glob(pattern) if path.is_file())
    return sorted({path.relative_to(directory).as_posix() for path in paths})


def _list_weight_files(directory: Path) -> list[str]:
    """Return the files from which transformers loads the weights: one file, or an index and all its shards."""
    for name in ("model.safetensors", "pytorch_model.bin"):
        if (directory / name).is_file():
            return [name]
        index = f"{name}.index.json"
        with suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
            shards = set(json.loads((directory / index).read_bytes())["weight_map"].values())
            if all((directory / shard).is_file() for shard in shards):
                return [index, *shards]
    return []


def _list_code_files(directory: Path, settings: Sequence[str]) -> list[str]:
    """Return the Python files that an `auto_map` in the settings names, and those that they import."""
    configs = "".join((directory / name).read_text("utf-8") for name in settings if name.endswith("config.json"))
    pending = re.findall(r'"(?:[^"]*--)?(\w+)\.\w+"', configs)
    found: list[str] = []
    while pending:
        name = f"{pending.pop()}.py"
        if name not in found and (directory / name).is_file():
            found.append(name)
            pending += re.findall(r"^\s*from\s+\.(?:\s+import\s+)?(\w+)", (directory / name).read_text("utf-8"), re.M)
    return found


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


@contextmanager
def _allowing_unmatched_patterns() -> Iterator[None]:
    """Hide the hub's warning that no file matches. Most models have no folder of chat templates."""

    def is_other_message(record: logging.LogRecord) -> bool:
        return not record.getMessage().startswith("No files matched")

    logger = logging.getLogger("huggingface_hub._snapshot_download")
    logger.addFilter(is_other_message)
    try:
        yield
    finally:
        logger.removeFilter(is_other_message)
