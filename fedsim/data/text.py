"""The dataset `text`: next-character or next-token prediction."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Gt, Lt, MinLen

from fedsim.core import ScenarioError
from fedsim.core.config.input_files import InputPath, resolve_path
from fedsim.core.errors import naming_likely_cause, raise_first_problem
from fedsim.data.config import DatasetConfig
from fedsim.data.partitioned import Partitioned
from fedsim.data.reading.token_windows import (
    Alphabet,
    Ints,
    TokenTargets,
    TokenWindowSplitter,
    encode_characters,
    warn_about_unknown_characters,
)
from fedsim.tabular.errors import ReadError


@dataclass(frozen=True, kw_only=True)
class Text(DatasetConfig):
    """Next-character prediction on a text file, or next-token prediction on your own token ids in a .npy file.

    An example is a fixed-length window of tokens, and its target is the same window shifted by one token. In a text,
    each distinct character is a token; tokens are numbered in sorted order.
    Each client holds one contiguous part of the file.
    """

    dataset: Literal["text"] = "text"
    path: InputPath
    """A text file, or a .npy file with a one-dimensional array of token ids. The path is relative to the scenario
    file."""
    window: Annotated[int, Ge(1)] = 32
    """The number of tokens in one example (the sequence length)."""
    stride: Annotated[int, Ge(1)] | None = None
    """The distance between the starts of two windows. The default is `window`, so that they do not overlap."""
    clients: Annotated[int, Ge(1)] | None = None
    """The number of clients. Each gets an equally long part of the text. It is not needed if `client` is set."""
    client: Annotated[str, MinLen(1)] | None = None
    """The string that separates the texts of two clients in the file, such as a line of dashes. It is removed from the
    text."""
    test_fraction: Annotated[float, Gt(0), Lt(1)] = 0.2
    """The fraction at the end of each client's text that is held out as the test set. No window crosses the split."""
    targets: TokenTargets = "all"
    """`all` predicts the next token at every position. `last` predicts only the token after the window, as in LEAF,
    which also has `stride: 1`."""
    alphabet: Alphabet = None
    """`leaf` numbers the characters by LEAF's alphabet of 80, and reads any other character as a space. The default
    numbers those that occur."""
    encoding: str | None = None
    """The text encoding of `path`, such as cp1252 or utf-16, if it is not UTF-8."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair for conflicting options of a text dataset."""
        if self.clients is None and self.client is None:
            yield "clients", "set the number of clients, or set `client` to the string that separates their texts"
        if self.client is not None and self.is_token_id_file:
            yield "client", "is only for text files; with token ids, set `clients` instead"
        if self.alphabet is not None and self.is_token_id_file:
            yield "alphabet", "is only for text files; remove this key"

    def find_problems_in(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if the text file is missing."""
        path = resolve_path(self.path, folder)
        if not path.is_file():
            kind = "is a folder" if path.is_dir() else "does not exist"
            yield "path", f"{path} {kind}; expected a text file, or token ids in a .npy file"

    def load(self, seed: int, folder: str = ".") -> Partitioned:
        """Read the text, divide it among the clients, and split it into fixed-length examples."""
        raise_first_problem("data", self.find_problems_in(folder))
        path = resolve_path(self.path, folder)
        parts, size = (self._read_token_ids if self.is_token_id_file else self._read_character_tokens)(path)
        ambiguities = list(self._find_missing_separator(path)) if len(parts) == 1 else []
        splitter = TokenWindowSplitter(self.window, self.stride or self.window, self.test_fraction, self.targets)
        with naming_likely_cause("data", ambiguities):
            if self.clients not in (None, len(parts)):
                raise ScenarioError(
                    f"data.clients: {self.clients} given, but the separator {self.client!r} splits {path} into "
                    f"{len(parts)} parts; remove `clients`"
                )
            return splitter.build_client_data(parts, size, str(path)).add_ambiguities(ambiguities)

    def _find_missing_separator(self, path: Path) -> Iterator[tuple[str, str]]:
        if self.client and not self.is_token_id_file and self.client not in _read_text(path, self.encoding):
            problem = f"the separator {self.client!r} does not occur in {path}"
            yield "client", f"{problem}; write any line break in it as '\\n'"

    @property
    def is_token_id_file(self) -> bool:
        """Whether `path` is a .npy file of token ids instead of a text file."""
        return self.path.lower().endswith(".npy")

    def _read_character_tokens(self, path: Path) -> tuple[list[Ints], int]:
        """Read a text file, and return each client's characters as token ids, and the vocabulary size."""
        text = _read_text(path, self.encoding)
        # The line breaks around a separator are not part of the text.
        texts = [part.strip("\n") for part in text.split(self.client)] if self.client else [text]
        texts = [part for part in texts if part]
        if not texts:
            raise ScenarioError(f"data.path: {path} is empty")
        if self.alphabet is not None:
            warn_about_unknown_characters(texts, "alphabet")
        tokens, size = encode_characters(texts, self.alphabet)
        return tokens if self.client else self._split_tokens_among_clients(tokens[0]), size

    def _read_token_ids(self, path: Path) -> tuple[list[Ints], int]:
        try:
            ids: npt.NDArray[Any] = np.load(path, allow_pickle=False)
        except (OSError, ValueError, EOFError) as error:
            raise ScenarioError(f"data.path: {path} cannot be read: {error}") from error
        if not isinstance(ids, np.ndarray) or ids.dtype.kind not in "iu" or ids.ndim != 1 or not len(ids):
            got = f"{ids.dtype} of shape {ids.shape}" if isinstance(ids, np.ndarray) else "several arrays"
            raise ScenarioError(f"data.path: {path} should hold token ids, whole numbers of shape (n,), got {got}")
        if ids.min() < 0:
            raise ScenarioError(f"data.path: {path}: token ids start at 0, but the smallest is {ids.min()}")
        return self._split_tokens_among_clients(ids.astype(np.int64)), int(ids.max()) + 1

    def _split_tokens_among_clients(self, tokens: Ints) -> list[Ints]:
        """Split a token sequence into one contiguous part per client. The lengths differ by at most one."""
        assert self.clients is not None, "`find_problems` requires it"
        ends = np.arange(1, self.clients) * len(tokens) // self.clients
        return np.split(tokens, ends)


def _read_text(path: Path, encoding: str | None) -> str:
    """Return the text of a file, with Unix line breaks."""
    from fedsim.tabular.decoding import decode, read_bytes

    try:
        text = decode(read_bytes(path), path, encoding)
    except ReadError as error:
        raise ScenarioError(f"data.{error.option or 'path'}: {error}") from error
    return text.replace("\r\n", "\n") if "\n" in text else text.replace("\r", "\n")
