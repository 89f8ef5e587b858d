"""Notice names that may be one name in two spellings, and labels that may mean "unknown"."""

from __future__ import annotations

import unicodedata
from collections import defaultdict
from collections.abc import Collection, Iterable

PLACEHOLDERS = "?", "NA"
"""UCI's tables and R write these for a missing value."""


def group_similar_names(names: Iterable[str]) -> list[list[str]]:
    """Return the groups of names that differ only in letter case or a final period.

    >>> group_similar_names(["No", "Yes", "yes."])
    [['Yes', 'yes.']]
    """
    groups = defaultdict(list)
    for name in names:
        groups[unicodedata.normalize("NFKC", name).casefold().removesuffix(".")].append(name)
    return [group for group in groups.values() if len(group) > 1]


def list_doubtful_labels(classes: Collection[str]) -> list[str]:
    """Return the labels that are classes of their own only if `rename_labels` says so."""
    similar = [name for group in group_similar_names(classes) for name in group]
    return similar + [name for name in PLACEHOLDERS if name in classes]
