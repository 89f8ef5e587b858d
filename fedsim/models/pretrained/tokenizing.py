"""Turn texts into the token ids and targets of a pretrained model.

The tokenizer always gets the whole text of an example, as it does when the model is used. The parts that count in the
loss are located in its tokens afterward.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any

from fedsim.core import ScenarioError
from fedsim.core.model_input_fields import ATTENTION_MASK, IGNORE_INDEX
from fedsim.models.pretrained.conversations import ChatTemplate, Message, Span, count_common_start, parse_messages
from fedsim.models.pretrained.loading import find_first_position, load_config, load_tokenizer

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

    from fedsim.models.huggingface import HuggingFace

log = logging.getLogger(__name__)

Row = tuple[list[int], list[bool], int]
"""An example's token ids, whether each counts in the loss, and the number of start tokens that survive truncation."""

_UNLIMITED = 10**9
"""The sequence length that stands for no limit. A tokenizer without a limit reports a length above this."""
_PYTHON_MESSAGES = re.compile(r"\s*\[\s*\{'(role|content|from)':")


@dataclass(frozen=True)
class TokenizedTexts:
    """A list of tokenized texts, one per row, with their prediction targets and without padding.

    Attributes
    ----------
    ids : the input ids of each row.
    targets : for a language model, the token that follows each input, or -100 where the loss ignores it.
    num_truncated : the number of texts that were cut to the maximum sequence length.
    other_inputs : what else the tokenizer gives a classifier, such as `token_type_ids`.
    """

    ids: list[list[int]]
    targets: list[list[int]] | None
    num_truncated: int
    other_inputs: Mapping[str, list[list[int]]] = field(default_factory=dict)


class TextEncoder:
    """Tokenizes texts with a pretrained model's tokenizer, and truncates them to `max_length` or the model's limit.

    Raises
    ------
    ScenarioError : the model has no tokenizer, or `max_length` exceeds its limit.
    """

    def __init__(self, model: HuggingFace, max_length: int | None) -> None:
        config = load_config(model)
        positions = _get_max_sequence_length(config.get_text_config())
        self._counts_end_tokens = config.is_encoder_decoder
        self._tokenizer = load_tokenizer(model)
        limit = min(self._tokenizer.model_max_length, positions)
        if max_length is not None and max_length > limit:
            raise ScenarioError(f"data.max_length: {model.path} accepts at most {limit} tokens, got {max_length}")
        self.max_length: int = max_length or limit
        self._model = model
        self._uses_chat_template = model.chat_template and self._tokenizer.chat_template is not None
        end = self._tokenizer.eos_token_id
        self._end: list[int] = [] if end is None else [end]
        self._fused_words: list[str] = []

    def encode_classifier_inputs(self, texts: Sequence[str], pairs: Sequence[str] | None = None) -> TokenizedTexts:
        """Tokenize texts, pairs of texts or conversations. The tokenizer truncates long ones."""
        chats = _parse_column("text", texts)
        if not any(chats):
            return self._encode_for_classifier(texts, pairs, special_tokens=True)
        if pairs is not None:
            raise ScenarioError("data.text_pair: cannot be combined with lists of messages in `text`; remove it")
        rendered = []
        for row, (text, chat) in enumerate(zip(texts, chats, strict=True)):
            with _naming_row("text", row, text):
                rendered.append(self._template.render(chat or [{"role": "user", "content": text}]))
        return self._encode_for_classifier(rendered, None, special_tokens=False)

    def encode_language_model_inputs(self, columns: Mapping[str, Sequence[str]]) -> TokenizedTexts:
        """Tokenize the column `text`, or the columns `prompt`, `input` and `response`, for next-token prediction."""
        if "text" in columns:
            return self._truncate_and_shift(list(self._encode_documents(columns["text"])))
        rows = list(self._encode_pairs(columns["prompt"], columns.get("input"), columns["response"]))
        if self._fused_words:
            log.warning(
                "data.prompt: in %s of %s rows, one token spans the end of the prompt and the start of the response, "
                "such as %r; end the prompts with a space or a line break",
                f"{len(self._fused_words):,}",
                f"{len(rows):,}",
                self._fused_words[0],
            )
        return self._truncate_and_shift(rows)

    @cached_property
    def _template(self) -> ChatTemplate:
        if not self._model.chat_template:
            raise ScenarioError("model.chat_template: must be true, because the data holds lists of messages")
        if not self._uses_chat_template:
            raise ScenarioError(
                f"model.path: the data holds lists of messages, but {self._model.path} has no chat template; use a "
                "chat model, or a folder of this model with a file chat_template.jinja"
            )
        return ChatTemplate(self._tokenizer)

    def _encode_for_classifier(
        self, texts: Sequence[str], pairs: Sequence[str] | None, *, special_tokens: bool
    ) -> TokenizedTexts:
        columns = [list(texts)] if pairs is None else [list(texts), list(pairs)]
        options = {"add_special_tokens": special_tokens}
        if special_tokens and self._counts_end_tokens and self._has_stray_end_tokens(columns):
            options["split_special_tokens"] = True
        inputs = dict(self._call_tokenizer(*columns, **options))
        num_long = sum(len(row) > self.max_length for row in inputs["input_ids"])
        if num_long:
            limit = {"truncation": True, "max_length": self.max_length}
            inputs = dict(self._call_tokenizer(*columns, **options, **limit))
        inputs.pop(ATTENTION_MASK, None)
        return TokenizedTexts(inputs.pop("input_ids"), None, num_long, inputs)

    def _has_stray_end_tokens(self, columns: list[list[str]]) -> bool:
        """BART's and T5's classifiers fail unless all texts of a batch have equally many end tokens."""
        end = self._tokenizer.eos_token
        counts = [sum(text.count(end) for text in row) for row in zip(*columns, strict=True)] if end else []
        if len(set(counts)) < 2:
            return False
        text = f"{sum(map(bool, counts)):,} of {len(counts):,} rows contain the model's end token {end}"
        log.warning("data.text: %s, so special tokens inside all texts are read as ordinary characters", text)
        return True

    def _encode_documents(self, texts: Sequence[str]) -> Iterator[Row]:
        for row, (text, chat) in enumerate(zip(texts, _parse_column("text", texts), strict=True)):
            with _naming_row("text", row, text):
                yield self._encode_chat(chat, 0) if chat else self._encode_plain("", text)

    def _encode_pairs(
        self, prompts: Sequence[str], inputs: Sequence[str] | None, responses: Sequence[str]
    ) -> Iterator[Row]:
        questions = _parse_column("prompt", prompts)
        answers = _parse_column("response", responses)
        if inputs is not None:
            if any(questions):
                raise ScenarioError("data.input: cannot be combined with lists of messages in `prompt`; remove it")
            prompts = [f"{text}\n\n{more}" if more else text for text, more in zip(prompts, inputs, strict=True)]
        for row, (prompt, response) in enumerate(zip(prompts, responses, strict=True)):
            if not (self._uses_chat_template or questions[row] or answers[row]):
                yield self._encode_plain(prompt, response)
                continue
            question = questions[row] or [{"role": "user", "content": prompt}]
            answer = answers[row] or [{"role": "assistant", "content": response}]
            with _naming_row("response", row, response):
                yield self._encode_chat(question + answer, len(question))

    def _encode_plain(self, prompt: str, response: str) -> Row:
        text = prompt + response
        encoded = self._encode_whole_text(text, special_tokens=True)
        ids: list[int] = encoded["input_ids"]
        start = self._count_tokens_before(encoded, text, len(prompt), special_tokens=True) if prompt else 0
        if prompt and self._tokenizer.is_fast and start < len(ids):
            first, last = encoded["offset_mapping"][start]
            if text[first : len(prompt)].strip():
                self._fused_words.append(text[first:last])
        if ids[-1:] != self._end:
            ids = ids + self._end
        num_added = [*encoded["special_tokens_mask"], 0].index(0)
        return ids, [index >= start for index in range(len(ids))], num_added

    def _encode_chat(self, messages: list[Message], first: int) -> Row:
        """Tokenize a conversation. The assistant's turns from message `first` on count in the loss."""
        turns = [index for index, message in enumerate(messages) if message["role"] == "assistant"]
        answers = [index for index in turns if index >= first]
        text = self._template.render(messages)
        if not answers:
            raise ValueError("no message has the role assistant, so there is nothing to learn")
        encoded = self._encode_whole_text(text, special_tokens=False)
        ids: list[int] = encoded["input_ids"]

        def locate(index: int) -> Span:
            start, end = self._template.locate_answer(messages, index, text)
            return self._count_tokens_before(encoded, text, start), self._count_tokens_before(encoded, text, end)

        mask = self._template.mask_answers(messages)
        if mask is None:
            spans = [locate(index) for index in answers]
            counts = [any(start <= index < end for start, end in spans) for index in range(len(ids))]
        else:
            skipped = 0 if answers == turns else locate(turns[-len(answers) - 1])[1]
            counts = [bool(flag) and index >= skipped for index, flag in enumerate(mask)]
        return ids, counts, int(ids[:1] == [self._tokenizer.bos_token_id])

    def _encode_whole_text(self, text: str, *, special_tokens: bool) -> Any:
        offsets = {"return_offsets_mapping": True} if self._tokenizer.is_fast else {}
        return self._call_tokenizer(text, add_special_tokens=special_tokens, return_special_tokens_mask=True, **offsets)

    def _count_tokens_before(self, encoded: Any, text: str, position: int, *, special_tokens: bool = False) -> int:
        """Return the index of the first token that reaches past the character `position`."""
        if "offset_mapping" not in encoded:  # A tokenizer that is written in Python has no offsets.
            start = self._call_tokenizer(text[:position], add_special_tokens=special_tokens)["input_ids"]
            return count_common_start(start, encoded["input_ids"])
        ends = [end for _, end in encoded["offset_mapping"]]
        return next((index for index, end in enumerate(ends) if end > position), len(ends))

    def _truncate_and_shift(self, rows: Sequence[Row]) -> TokenizedTexts:
        ids = []
        targets = []
        for tokens, counts, num_start_tokens in rows:
            prompt_length = [*counts, True].index(True)
            kept = choose_kept_positions(len(tokens), prompt_length, num_start_tokens, self.max_length)
            ids.append([tokens[index] for index in kept])
            labels = [tokens[index] if counts[index] else IGNORE_INDEX for index in kept]
            # transformers shifts the labels inside its loss. fedsim's targets are already the next tokens.
            targets.append([*labels[1:], IGNORE_INDEX])
        return TokenizedTexts(ids, targets, sum(len(tokens) > self.max_length for tokens, _, _ in rows))

    def _call_tokenizer(self, *texts: Any, **options: Any) -> Any:
        # It would warn about rows that are cut later.
        return self._tokenizer(*texts, verbose=False, **options)


def _parse_column(key: str, cells: Sequence[str]) -> list[list[Message] | None]:
    """Return the messages in each cell, or None for a cell of ordinary text."""
    if count := sum(bool(_PYTHON_MESSAGES.match(cell)) for cell in cells):
        text = f"{count:,} cells hold messages in Python's spelling, which train as plain text; write them as JSON"
        log.warning("data.%s: %s", key, text)
    chats = []
    for row, cell in enumerate(cells):
        with _naming_row(key, row, cell):
            chats.append(parse_messages(cell))
    return chats


@contextmanager
def _naming_row(key: str, row: int, cell: str) -> Iterator[None]:
    try:
        yield
    except ScenarioError:
        raise
    except ValueError as error:
        raise ScenarioError(f"data.{key}: example {row + 1:,} ({cell[:60]!r}): {error}; correct the row") from error


def _get_max_sequence_length(config: PreTrainedConfig) -> int:
    """Return the length of the longest sequence for which the model has position embeddings."""
    positions: int = getattr(config, "max_position_embeddings", None) or 0
    return positions - find_first_position(config) if positions > 0 else _UNLIMITED


def choose_kept_positions(length: int, prompt_length: int, num_start_tokens: int, limit: int) -> list[int]:
    """Return the positions of the tokens that remain when an example is cut to `limit` tokens.

    The response loses tokens at its end. The prompt loses those that follow its start tokens, but only as many as are
    needed to leave up to half of the `limit` for the response.

    >>> choose_kept_positions(5, 1, 0, 4), choose_kept_positions(7, 4, 0, 4), choose_kept_positions(7, 4, 1, 4)
    ([0, 1, 2, 3], [2, 3, 4, 5], [0, 3, 4, 5])
    """
    response_length = min(length - prompt_length, max(limit - prompt_length, limit // 2))
    room = min(prompt_length, limit - response_length)
    start = min(num_start_tokens, room)
    return [*range(start), *range(prompt_length - room + start, prompt_length + response_length)]
