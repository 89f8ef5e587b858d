"""The model `huggingface`: a pretrained model of the transformers library, from the hub or from a folder."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

from annotated_types import MinLen

from fedsim.core.config.inputs import DOWNLOADED, TREE, place_of
from fedsim.models.config import OwnModule
from fedsim.models.lora import Lora
from fedsim.models.pretrained.files import Snapshot, check_model_folder, find_snapshot, is_folder_path

if TYPE_CHECKING:
    from torch import nn


@dataclass(frozen=True, kw_only=True)
class HuggingFace(OwnModule):
    """A pretrained model of the transformers library, with its own tokenizer or image processor.

    It needs the extra `huggingface`. The content of the model's files is part of the run's identity. See
    [Fine-tuning](how-to/fine-tuning.md).
    """

    name: Literal["huggingface"] = "huggingface"
    path: Annotated[str, MinLen(1)]
    """A model name on the Hugging Face hub, such as distilbert/distilgpt2, or a folder written by `save_pretrained`."""
    head: Literal["sequence_classification", "causal_lm", "image_classification"]
    """The task. A classification head gets one output per class, or one output for regression."""
    revision: Annotated[str, MinLen(1)] | None = None
    """The branch, tag or commit of a model on the hub. The default is the main branch."""
    lora: Lora | None = None
    """Freeze the pretrained weights and train low-rank adapters. A classification head trains in full."""
    train: Literal["all", "head"] | None = None
    """Without `lora`, whether the whole model trains (the default) or only its head."""
    dtype: Literal["auto", "float32", "bfloat16", "float16"] = "auto"
    """The number format of the frozen weights; auto is that of the model's files. Trainable weights are float32."""
    chat_template: bool = True
    """Format a prompt and its response with the tokenizer's chat template, if it has one."""
    trust_remote_code: bool = False
    """Run the Python code that comes with the model. Set it only for code that you have read, and set `revision`."""
    save: Literal["trainable", "all"] = "trainable"
    """What params.npz holds: the tensors that train, or the whole `state_dict` with the frozen base."""
    snapshot: Snapshot | None = field(default=None, repr=False, metadata={"internal": True})

    trained_by: ClassVar[Literal["sequential"]] = "sequential"

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for a missing library and for options that do not fit together."""
        if find_spec("transformers") is None:
            yield "name", "huggingface needs the package transformers; run pip install 'fedsim-lab[huggingface]'"
        if self.lora is not None and self.train is not None:
            yield "train", "with `lora`, the adapters and the head train; remove `train`, or use `lora.train`"
        if self.dtype not in ("auto", "float32") and self.needs_float32:
            yield (
                "dtype",
                f"cannot be {self.dtype}, because pretrained layers are trained and must be float32; remove `dtype`",
            )

    def problems_in(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield (key, message) if `path` is a folder without a model. A name on the hub is not looked up."""
        if is_folder_path(self.path, folder):
            yield from (("path", problem) for problem in check_model_folder(place_of(self.path, folder)))
            if self.revision is not None:
                yield "revision", f"applies only to a model on the hub, but {self.path} is a folder; remove it"

    @property
    def needs_float32(self) -> bool:
        """Whether layers inside the pretrained model train. They must be float32, like the layers around them."""
        if self.lora is not None:
            return bool(self.lora.train)
        return self.train != "head" or self.head == "causal_lm"  # This head is usually tied to the embedding.

    def inputs(self, folder: str) -> Mapping[str, Mapping[str, Path]]:
        """Return the model's files by role, so that their content is hashed. This downloads a model from the hub."""
        snapshot = self.locate(folder)
        if snapshot.commit is None:
            return {"path": {f"model{TREE}": snapshot.folder}}
        return {"path": {f"{DOWNLOADED}{name}": snapshot.folder / name for name in snapshot.files}}

    def locate(self, folder: str = ".") -> Snapshot:
        """Return where the model's files are on this machine, after downloading them if necessary.

        Raises
        ------
        ScenarioError : the model does not exist or cannot be downloaded.
        """
        known = self.snapshot
        if known is not None and (known.commit is None or known.is_complete()):
            return known
        # A host on another machine downloads the commit that the driver found.
        revision = self.revision if known is None else known.commit
        return find_snapshot(self.path, folder, revision, with_code=self.trust_remote_code)

    def with_files(self, folder: str) -> HuggingFace:
        """Return the config with the location of its files, so that all hosts load the same ones."""
        return replace(self, init=super().with_files(folder).init, snapshot=self.locate(folder))

    def module(self, input_shape: tuple[int, ...], num_outputs: int) -> nn.Module:
        """Load the model: tokens (B, T) -> logits (B, C) or (B, T, V); images (B, c, h, w) -> logits (B, C)."""
        from fedsim.models.pretrained.loading import load_model

        return load_model(self, num_outputs)

    def find_head(self, module: nn.Module) -> tuple[str, ...]:
        """Return the names of the layers that are not part of the pretrained base."""
        from fedsim.models.pretrained.loading import HEAD

        names: tuple[str, ...] = getattr(module, HEAD)
        return names
