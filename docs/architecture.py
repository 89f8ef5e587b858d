"""Draw the package layers that the import contract in `pyproject.toml` enforces.

python docs/architecture.py
"""

from __future__ import annotations

import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[1]
FOLDER = Path(__file__).parent
WIDTH, LEFT, BOX, GAP = 800, 56, 28, 6


def read_layers() -> list[list[str]]:
    """Return the packages of each layer, from the top down."""
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    layers = next(contract["layers"] for contract in contracts if contract["type"] == "layers")
    return [[package.strip().removeprefix("fedsim.") for package in layer.split("|")] for layer in layers]


def build_pages() -> dict[str, str]:
    """Return the SVG text of the layer diagram, keyed by its path relative to `docs`."""
    rows = read_layers()
    height = GAP + len(rows) * (BOX + GAP)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" font-family="sans-serif" '
        'font-size="15" text-anchor="middle" fill="#1b2430">',
        f'<rect width="{WIDTH}" height="{height}" rx="8" fill="#fff"/>',
        f'<path d="M38,{GAP}V{height - GAP}m-6,-12 6,12 6,-12" fill="none" stroke="#44546a" stroke-width="2"/>',
        f'<text transform="translate(26,{height // 2}) rotate(-90)">direction of imports</text>',
    ]
    for row, packages in enumerate(rows):
        y, step = GAP + row * (BOX + GAP), (WIDTH - LEFT) / len(packages)
        for column, package in enumerate(packages):
            x, width = LEFT + column * step, step - GAP
            parts.append(
                f'<rect x="{x:.0f}" y="{y}" width="{width:.0f}" height="{BOX}" rx="5" fill="#e8eaf6" stroke="#3f51b5"/>'
                f'<text x="{x + width / 2:.0f}" y="{y + 19}">{package}</text>'
            )
    return {"figures/architecture.svg": "\n".join([*parts, "</svg>", ""])}


if __name__ == "__main__":
    for name, text in build_pages().items():
        (FOLDER / name).write_text(text)
