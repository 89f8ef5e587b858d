"""Publish the reports in `scenarios/cards` with the manual, under `cards/`.

Pages link to each other by their paths in the repository, so that they can also be read there.
"""

from __future__ import annotations

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

SCENARIOS = Path(__file__).parents[1] / "scenarios"
LINK_BETWEEN_FOLDERS = re.compile(r"(\]\((?:\.\./)*)\.\./(?:docs|scenarios)/")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the reports, and the tables that they link to, to the site."""
    for path in sorted([*SCENARIOS.glob("cards/**/*.md"), *SCENARIOS.glob("cards/**/*.csv")]):
        name = path.relative_to(SCENARIOS).as_posix()
        files.append(File(name, str(SCENARIOS), config.site_dir, config.use_directory_urls))
    return files


def on_page_markdown(markdown: str, **_: object) -> str:
    """Shorten the links between `docs` and `scenarios`, which are one folder on the site."""
    return LINK_BETWEEN_FOLDERS.sub(r"\1", markdown)
