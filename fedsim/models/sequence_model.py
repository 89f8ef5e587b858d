"""The base class of models whose inputs are sequences of tokens."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

from fedsim.core import ScenarioError
from fedsim.models.config import LayerWidth, NeuralNetwork


@dataclass(frozen=True, kw_only=True)
class SequenceModel(NeuralNetwork):
    """A model whose inputs are sequences of token ids."""

    takes_token_ids: ClassVar[bool] = True
    vocabulary: LayerWidth | None = None
    """The vocabulary size. The default is the number of outputs, which suits next-token prediction."""
    outputs: Literal["all", "last"] = "all"
    """Which positions have an output. `all` gives one for every token, for next-token prediction. `last` gives one for
    the whole sequence, for classification."""

    def require_sequence_length(self, input_shape: tuple[int, ...]) -> int:
        """Check that each example is a sequence of token ids, and return the sequence length.

        Raises
        ------
        ScenarioError : the examples are not one-dimensional.
        """
        if len(input_shape) != 1:
            raise ScenarioError(
                f"model.name: {self.name} needs sequences of token ids, got examples of shape {input_shape}"
            )
        return input_shape[0]
