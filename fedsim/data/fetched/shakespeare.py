"""The dataset `shakespeare`: next-character prediction with one client per speaking role."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from hashlib import sha256
from pathlib import Path
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Gt, Lt

from fedsim.core import ScenarioError
from fedsim.core.config.input_files import InputPath, resolve_path
from fedsim.core.rng import create_generator
from fedsim.data.config import DownloadedDataset
from fedsim.data.partitioned import Partitioned
from fedsim.data.reading.files import read_file_bytes
from fedsim.data.reading.shakespeare_roles import collect_speeches_by_role, split_complete_works
from fedsim.data.reading.token_windows import (
    Alphabet,
    TokenTargets,
    TokenWindowSplitter,
    encode_characters,
)

MIN_LINES = 3
"""The script of McMahan et al., which LEAF uses too, leaves out roles with fewer lines."""


@dataclass(frozen=True, kw_only=True)
class Shakespeare(DownloadedDataset):
    """Next-character prediction on Shakespeare, one client per role. Download it with `fedsim data get shakespeare`.

    1,083 roles of 37 plays have at least 120 characters. An example is a window of text, and its target is the
    window shifted by one. The setup follows McMahan et al., "Communication-efficient learning of deep networks from
    decentralized data", AISTATS 2017. That paper and LEAF use another edition, which `path` reads.
    """

    dataset: Literal["shakespeare"] = "shakespeare"
    clients: Annotated[int, Ge(1)] | None = None
    """The number of roles to use, sampled with the scenario's seed. The default is all."""
    min_characters: Annotated[int, Ge(1)] = 120
    """The minimum length of a role's text, in characters. Shorter roles are left out."""
    window: Annotated[int, Ge(1)] = 80
    """The number of characters in one example (the sequence length)."""
    stride: Annotated[int, Ge(1)] | None = None
    """The distance between the starts of two windows. The default is `window`, so windows do not overlap."""
    test_fraction: Annotated[float, Gt(0), Lt(1)] = 0.2
    """The fraction at the end of each role's text that is held out as the global test set. No window crosses the
    split."""
    targets: TokenTargets = "all"
    """`all` predicts the next token at every position. `last` predicts only the token after the window, as in LEAF,
    which also has `stride: 1`."""
    alphabet: Alphabet = None
    """`leaf` numbers the characters by LEAF's alphabet of 80, and reads any other character as a space. The default
    numbers those that occur."""
    path: InputPath | None = None
    """Your copy of Project Gutenberg's Complete Works of 1994 (pg100.txt, or .gz), to read instead of the download. As
    in LEAF, a role needs three lines, and each run of spaces and line breaks becomes one space."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if `min_characters` is too small for the sequence length.

        Each speaking role is a client, and needs enough text for at least one training example.
        """
        train = self.min_characters - int(self.min_characters * self.test_fraction)
        if train <= self.window:
            yield (
                "window",
                f"a role of {self.min_characters} characters has only {train} training characters, but a window of "
                f"{self.window} needs {self.window + 1}; shorten the window, or raise `min_characters`",
            )

    def find_problems_in(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if the text is missing."""
        if self.path is None:
            yield from super().find_problems_in(folder)
        elif not (file := resolve_path(self.path, folder)).is_file():
            yield "path", f"{file} is not a file; give the path of pg100.txt, or remove this key"

    def inputs(self, folder: str) -> dict[str, dict[str, Path]]:
        """Return the text file of each play, so that the files' content becomes part of the scenario hash."""
        return {"dataset": self._find_play_files()} if self.path is None else {}

    def load(self, seed: int, folder: str = ".") -> Partitioned:
        """Read the plays and make each speaking role a client.

        Clients are numbered play by play, in the order in which the roles first speak.
        """
        roles, edition = read_roles(self, folder)
        if self.path is not None:
            roles = [re.sub("[ \n]+", " ", text + "\n") for text in roles if len(text.split("\n")) >= MIN_LINES]
        texts = [text for text in roles if len(text) >= self.min_characters]
        if not texts:
            raise ScenarioError(
                f"data.min_characters: no role has at least {self.min_characters} characters; lower this value"
            )
        parts, vocabulary_size = encode_characters(texts, self.alphabet)
        if self.clients is not None:
            if self.clients > len(parts):
                available = f"{len(parts)} roles have at least {self.min_characters} characters"
                raise ScenarioError(f"data.clients: {self.clients} clients were requested, but only {available}")
            # Sorting keeps the roles in their order.
            chosen = np.sort(create_generator(seed, "data.clients").permutation(len(parts))[: self.clients])
            parts = [parts[role] for role in chosen]
        windows = TokenWindowSplitter(self.window, self.stride or self.window, self.test_fraction, self.targets)
        return replace(windows.build_client_data(parts, vocabulary_size, "shakespeare"), text_edition=edition)

    def _find_play_files(self) -> dict[str, Path]:
        source = self._require_download()
        return {name.removesuffix(".txt"): source.folder / name for name in source.files}


def read_roles(config: Shakespeare, folder: str = ".") -> tuple[list[str], str]:
    """Return the text of every role with its line breaks, and the name of the edition."""
    if config.path is None:
        plays = (collect_speeches_by_role(_read_text(path)) for path in config._find_play_files().values())
        return [text for play in plays for text in play.values()], "Project Gutenberg's single plays of 1998"
    file = resolve_path(config.path, folder)
    roles = split_complete_works(_read_text(file))
    if not roles:
        raise ScenarioError(
            f"data.path: {file} has no play in the layout of Project Gutenberg's Complete Works of 1994; "
            "give pg100.txt of that edition, or remove this key"
        )
    # That edition has several revisions.
    return roles, f"Project Gutenberg's Complete Works of 1994, SHA-256 {sha256(read_file_bytes(file)).hexdigest()[:8]}"


def _read_text(path: Path) -> str:
    return read_file_bytes(path).decode("latin-1").replace("\r\n", "\n")
