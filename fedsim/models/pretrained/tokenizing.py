"""Turn texts into the token ids and targets of a pretrained model."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedsim.core import ScenarioError
from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.models.pretrained.loading import find_pad_id, load_config, load_tokenizer, silence_transformers

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

    from fedsim.models.huggingface import HuggingFace

_UNLIMITED = 10**9
"""The sequence length that stands for no limit. A tokenizer without a limit reports a length above this."""
_POSITIONS_AFTER_PADDING = frozenset(
    {"camembert", "data2vec-text", "esm", "ibert", "layoutlmv3", "lilt", "longformer", "luke", "markuplm", "mpnet"}
    | {"roberta", "roberta-prelayernorm", "xlm-roberta", "xlm-roberta-xl", "xmod"}
)
"""The architectures that, like RoBERTa, give the first token the position that follows the padding token's id."""


@dataclass(frozen=True)
class TokenizedTexts:
    """A list of tokenized texts, one per row, with their prediction targets and without padding.

    Attributes
    ----------
    ids : the input ids of each row.
    targets : for a language model, the token that follows each input, or -100 where the loss ignores it.
    num_truncated : the number of texts that were cut to the maximum sequence length.
    """

    ids: list[list[int]]
    targets: list[list[int]] | None
    num_truncated: int


class TextEncoder:
    """Tokenizes texts with a pretrained model's tokenizer, and truncates them to `max_length` or the model's limit.

    Raises
    ------
    ScenarioError : the model has no tokenizer, or `max_length` exceeds its limit.
    """

    def __init__(self, model: HuggingFace, max_length: int | None) -> None:
        positions = _get_max_sequence_length(load_config(model).get_text_config())
        self._tokenizer = load_tokenizer(model)
        limit = min(self._tokenizer.model_max_length, positions)
        if max_length is not None and max_length > limit:
            raise ScenarioError(f"data.max_length: {model.path} accepts at most {limit} tokens, got {max_length}")
        self.max_length: int = max_length or limit
        self._uses_chat_template = model.chat_template and self._tokenizer.chat_template is not None
        end = self._tokenizer.eos_token_id
        self._end: list[int] = [] if end is None else [end]

    def encode_classifier_inputs(self, texts: Sequence[str]) -> TokenizedTexts:
        """Tokenize the inputs of a classifier. A long text is truncated at its end, but keeps its special tokens."""
        ids = self._tokenize(texts)
        long = [index for index, row in enumerate(ids) if len(row) > self.max_length]
        for index in long:
            ids[index] = self._tokenizer(texts[index], truncation=True, max_length=self.max_length)["input_ids"]
        return TokenizedTexts(ids, None, len(long))

    def encode_documents(self, texts: Sequence[str]) -> TokenizedTexts:
        """Tokenize texts for next-token prediction. Each gets an end-of-sequence token, and no token is masked."""
        rows = [self._remove_end_token(row) + self._end for row in self._tokenize(texts)]
        return self._join_prompts_and_responses([[] for _ in rows], rows)

    def encode_prompt_response_pairs(self, prompts: Sequence[str], responses: Sequence[str]) -> TokenizedTexts:
        """Tokenize prompts followed by their responses. Only the tokens of a response count in the loss."""
        if not self._uses_chat_template:
            endings = [row + self._end for row in self._tokenize(responses, special_tokens=False)]
            return self._join_prompts_and_responses(
                [self._remove_end_token(row) for row in self._tokenize(prompts)], endings
            )
        starts, ends = zip(*map(self._apply_chat_template, prompts, responses), strict=True)
        return self._join_prompts_and_responses(
            self._tokenize(starts, special_tokens=False), self._tokenize(ends, special_tokens=False)
        )

    def _apply_chat_template(self, prompt: str, response: str) -> tuple[str, str]:
        """Format a prompt and a response with the tokenizer's chat template.

        Return the formatted text as two strings, split where the response begins.
        """
        question = {"role": "user", "content": prompt}
        format_turns = self._tokenizer.apply_chat_template
        start = str(format_turns([question], tokenize=False, add_generation_prompt=True))
        conversation = str(format_turns([question, {"role": "assistant", "content": response}], tokenize=False))
        # Some templates open a reasoning section only for generation.
        return start, conversation[len(start) :] if conversation.startswith(
            start
        ) else f"{response}{self._tokenizer.eos_token or ''}"

    def _join_prompts_and_responses(
        self, prompts: Sequence[list[int]], responses: Sequence[list[int]]
    ) -> TokenizedTexts:
        pairs = [
            truncate_prompt_and_response(prompt, response, self.max_length)
            for prompt, response in zip(prompts, responses, strict=True)
        ]
        labels = ([IGNORE_INDEX] * len(prompt) + response for prompt, response in pairs)
        num_cut = sum(
            len(prompt_ids) + len(response_ids) > self.max_length
            for prompt_ids, response_ids in zip(prompts, responses, strict=True)
        )
        # transformers shifts the labels inside its loss. fedsim's targets are already the next tokens.
        return TokenizedTexts(
            [prompt + response for prompt, response in pairs], [[*row[1:], IGNORE_INDEX] for row in labels], num_cut
        )

    def _tokenize(self, texts: Sequence[str], *, special_tokens: bool = True) -> list[list[int]]:
        with silence_transformers():  # It warns about rows that are cut later.
            ids: list[list[int]] = self._tokenizer(list(texts), add_special_tokens=special_tokens)["input_ids"]
        return ids

    def _remove_end_token(self, row: list[int]) -> list[int]:
        return row[:-1] if self._end and row[-1:] == self._end else row


def _get_max_sequence_length(config: PreTrainedConfig) -> int:
    """Return the length of the longest sequence for which the model has position embeddings."""
    positions: int = getattr(config, "max_position_embeddings", None) or 0
    if positions <= 0:
        return _UNLIMITED
    is_absolute = getattr(config, "position_embedding_type", "absolute") == "absolute"
    if is_absolute and config.model_type in _POSITIONS_AFTER_PADDING:
        return positions - find_pad_id(config) - 1
    return positions


def truncate_prompt_and_response(prompt: list[int], response: list[int], limit: int) -> tuple[list[int], list[int]]:
    """Truncate a prompt and its response, both lists of token ids, to `limit` tokens in total.

    The prompt loses tokens at its start, and the response at its end. The prompt is cut only as far as is needed to
    leave up to half of the `limit` tokens for the response.

    >>> truncate_prompt_and_response([1], [5, 6, 7, 8], 4)
    ([1], [5, 6, 7])
    >>> truncate_prompt_and_response([1, 2, 3, 4], [5, 6, 7], 4)
    ([3, 4], [5, 6])
    >>> truncate_prompt_and_response([1, 2, 3, 4], [5], 4)
    ([2, 3, 4], [5])
    """
    response = response[: max(limit - len(prompt), limit // 2)]
    return prompt[max(0, len(prompt) + len(response) - limit) :], response
