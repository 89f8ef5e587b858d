"""The model `huggingface`: a pretrained model of the transformers library, from the hub or from a folder."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

from annotated_types import MinLen

from fedsim.core.config.input_files import DOWNLOAD_PREFIX, FOLDER_SUFFIX, resolve_path
from fedsim.models.config import CustomModel
from fedsim.models.lora import Lora
from fedsim.models.pretrained.files import (
    ModelFiles,
    check_model_folder,
    find_model_files,
    is_local_model_folder,
)

if TYPE_CHECKING:
    from torch import nn


@dataclass(frozen=True, kw_only=True)
class HuggingFace(CustomModel):
    """A pretrained model of the transformers library, with its own tokenizer or image processor.

    It needs the optional dependencies of `pip install ".[huggingface]"`. The scenario hash covers the content of the
    model's files, so a changed model counts as a different experiment. See [Fine-tuning](how-to/fine-tuning.md).
    """

    name: Literal["huggingface"] = "huggingface"
    path: Annotated[str, MinLen(1)]
    """A model name on the Hugging Face hub, such as distilbert/distilgpt2, or a folder written by `save_pretrained`."""
    head: Literal["sequence_classification", "causal_lm", "image_classification"]
    """The task for which the model is loaded. A trained classification head is kept if it fits the classes. A new one
    has one output per class, or one output for regression. A trained head's outputs are matched by name, ignoring case,
    if `id2label` in the model's configuration names all classes. Otherwise, if the head has one output for each class,
    fedsim guesses: numbered classes take the outputs in order, and named classes without a match take the remaining
    outputs in sorted order. Any other head is replaced with a random one."""
    revision: Annotated[str, MinLen(1)] | None = None
    """The branch, tag or commit of a model on the hub. The default is the main branch."""
    lora: Lora | None = None
    """Freeze the pretrained weights and train low-rank adapters. A classification head trains in full."""
    train: Literal["all", "head"] | None = None
    """Without `lora`, whether the whole model trains (the default) or only its head."""
    dtype: Literal["auto", "float32", "bfloat16", "float16"] = "auto"
    """The dtype of the frozen weights. `auto` keeps the dtype of the model's files. Trainable weights are float32."""
    chat_template: bool = True
    """Format prompts, responses and conversations with the tokenizer's chat template, if it has one. If the template
    has `{% generation %}` blocks, they decide which tokens count in the loss. A template that prints the date always
    gets July 26, 2024, so that runs repeat."""
    trust_remote_code: bool = False
    """Run the Python code that comes with the model. Set it only for code that you have read, and set `revision`."""
    save: Literal["trainable", "all"] = "trainable"
    """What the saved model (params.npz) holds: only the trainable tensors, or the whole `state_dict` with the frozen
    pretrained weights."""
    snapshot: ModelFiles | None = field(default=None, repr=False, metadata={"internal": True})

    training_kernel_name: ClassVar[Literal["sequential"]] = "sequential"

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (scenario key, error message) pairs if transformers is not installed or model options conflict."""
        if find_spec("transformers") is None:
            yield "name", "huggingface needs the package transformers; run pip install 'fedsim-lab[huggingface]'"
        if self.lora is not None and self.train is not None:
            yield "train", "cannot be combined with `lora`; remove `train`, or list modules in `lora.train`"
        if self.dtype not in ("auto", "float32") and self.needs_float32:
            yield (
                "dtype",
                f"cannot be {self.dtype}, because pretrained layers are trained and must be float32; remove `dtype`",
            )

    def find_problems_in(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if `path` is a local folder that holds no model."""
        if is_local_model_folder(self.path, folder):
            yield from (("path", problem) for problem in check_model_folder(resolve_path(self.path, folder)))
            if self.revision is not None:
                yield "revision", f"applies only to a model on the hub, but {self.path} is a folder; remove it"

    @property
    def needs_float32(self) -> bool:
        """Whether the model must be loaded in float32, because some of its pretrained layers are trained."""
        if self.lora is not None:
            return bool(self.lora.train)
        return self.train != "head" or self.head == "causal_lm"  # This head is usually tied to the embedding.

    def inputs(self, folder: str) -> Mapping[str, Mapping[str, Path]]:
        """Return the paths of the pretrained model's files. A model on the Hugging Face hub is downloaded first.

        fedsim hashes these files together with the scenario, to detect that the model has changed.
        """
        snapshot = self.locate_files(folder)
        if snapshot.commit is None:
            return {"path": {f"model{FOLDER_SUFFIX}": snapshot.folder}}
        return {"path": {f"{DOWNLOAD_PREFIX}{name}": snapshot.folder / name for name in snapshot.files}}

    def locate_files(self, folder: str = ".") -> ModelFiles:
        """Return where the model's files are on this machine, after downloading them if necessary.

        Raises
        ------
        ScenarioError : the model does not exist or cannot be downloaded.
        """
        known = self.snapshot
        if known is not None and (known.commit is None or known.are_all_files_present()):
            return known
        # A worker on another machine downloads the commit that the main process found.
        revision = self.revision if known is None else known.commit
        for_images = self.head == "image_classification"
        return find_model_files(self.path, folder, revision, with_code=self.trust_remote_code, for_images=for_images)

    def resolve_files(self, folder: str) -> HuggingFace:
        """Locate the pretrained model's files, and return a copy of the config that records their location.

        All workers then load the same version of the model.
        """
        return replace(self, init=super().resolve_files(folder).init, snapshot=self.locate_files(folder))

    def build_module(self, input_shape: tuple[int, ...], num_outputs: int) -> nn.Module:
        """Load the pretrained model, which maps token ids or images to logits per example or per token."""
        from fedsim.models.pretrained.loading import load_model

        return load_model(self, num_outputs)

    def find_head_modules(self, module: nn.Module) -> tuple[str, ...]:
        """Return the names of the task head's layers, which are not part of the pretrained base model."""
        from fedsim.models.pretrained.loading import HEAD_NAMES_ATTRIBUTE

        names: tuple[str, ...] = getattr(module, HEAD_NAMES_ATTRIBUTE)
        return names

    def avoid_gpu_waits(self, module: nn.Module) -> None:
        """Keep a decoder from reading the positions of its tokens in each training step."""
        from fedsim.models.pretrained.decoder_waits import avoid_decoder_waits

        if self.head == "causal_lm":
            avoid_decoder_waits(module)
