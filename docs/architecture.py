"""Draw the packages in their layers, with the imports between them.

python docs/architecture.py
"""

from __future__ import annotations

import ast
import tomllib
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).parents[1]
PICTURE = Path(__file__).parent / "figures" / "architecture.svg"
LINKED = {"fedsim.strategies": ROOT / "strategies", "fedsim.clients": ROOT / "clients"}
"""The packages that are stored at the top of the repository."""
APART = "fedsim.engine"
"""The package that is drawn with its subpackages."""
UNDER = {"fedsim.analysis": "fedsim.service", "fedsim.store": "fedsim.analysis", "fedsim.task": "fedsim.models"}
"""Packages that are drawn below another one, to keep them clear of unrelated arrows."""
WIDTH, LAYER, BOX, GAP, MARGIN = 1120, 64, 32, 14, 24

Arrows = set[tuple[str, str]]


def layers() -> list[list[str]]:
    """Return the packages of each layer, from the top down, as the import contracts state them."""
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    layers = next(contract["layers"] for contract in contracts if contract["type"] == "layers")
    return [[package.strip() for package in layer.split("|")] for layer in layers]


def files(package: str) -> list[Path]:
    """Return the Python files of a package."""
    return sorted(LINKED.get(package, ROOT / package.replace(".", "/")).rglob("*.py"))


def imported(path: Path) -> set[str]:
    """Return the names that a file imports, with their module prefixes."""
    found = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ImportFrom) and node.module:
            found |= {f"{node.module}.{alias.name}" for alias in node.names}
        elif isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
    return found


def arrows(packages: Iterable[str]) -> Arrows:
    """Return the pairs (importer, imported), without those that follow from other pairs."""
    packages = list(packages)
    found = {
        (package, other)
        for package in packages
        for path in files(package)
        for name in imported(path)
        for other in packages
        if other != package and name.startswith(f"{other}.")
    }
    reach = _closure(found)
    return {(a, b) for a, b in found if not any((a, via) in reach and (via, b) in reach for via in packages)}


def _closure(found: Arrows) -> Arrows:
    reach = set(found)
    while more := {(a, d) for a, b in reach for c, d in reach if b == c} - reach:
        reach |= more
    return reach


def inner_layers(package: str) -> list[list[str]]:
    """Sort the contents of a package into layers, each above the layers that it imports."""
    names = sorted(
        f"{package}.{path.stem}"
        for path in (ROOT / package.replace(".", "/")).iterdir()
        if not path.name.startswith("__") and (path.is_dir() or path.suffix == ".py")
    )
    own = {name: _inside(name, names) for name in names}
    height: dict[str, int] = {}
    while len(height) < len(names):
        ready = [name for name in names if name not in height and own[name] <= set(height)]
        if not ready:
            raise ValueError(f"import cycle among {sorted(set(names) - set(height))}")
        height |= {name: 1 + max((height[other] for other in own[name]), default=-1) for name in ready}
    return [[name for name in names if height[name] == layer] for layer in range(max(height.values()), -1, -1)]


def _inside(name: str, names: Iterable[str]) -> set[str]:
    place = ROOT / name.replace(".", "/")
    paths = place.rglob("*.py") if place.is_dir() else [place.with_suffix(".py")]
    names_imported = {one for path in paths for one in imported(path)}
    return {
        other for other in names if other != name and any(f"{one}.".startswith(f"{other}.") for one in names_imported)
    }


def picture() -> str:
    """Return the drawing as SVG."""
    levels = layers()
    places: dict[str, tuple[float, float, float]] = {}
    inside = inner_layers(APART)
    extra = len(inside) * 34
    y, parts = MARGIN, []
    for level in levels:
        width = (WIDTH - 2 * MARGIN - GAP * (len(level) - 1)) / len(level)
        width = min(width, 700 if APART in level else 210)
        left = (WIDTH - width * len(level) - GAP * (len(level) - 1)) / 2
        if level[0] in UNDER:
            left = places[UNDER[level[0]]][0] - width / 2
        for place, package in enumerate(level):
            x = left + place * (width + GAP)
            tall = BOX + (extra if package == APART else 0)
            places[package] = (x + width / 2, y, y + tall)
            parts.append(_box(x, y, width, tall, package))
            if package == APART:
                parts += _inner(inside, x, y + BOX, width)
        y += LAYER + (extra if APART in level else 0)
    lines = [_arrow(places[a], places[b]) for a, b in sorted(arrows(places))]
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {y:.0f}" '
        'font-family="sans-serif" font-size="14">'
        "<style>rect{fill:#fff;stroke:#44546a}text{fill:#1b2430;text-anchor:middle}.small{font-size:12px;fill:#44546a}"
        ".inner{fill:#eef3fa}path{fill:none;stroke:#0072b2;stroke-width:1.4;opacity:.75}"
        "@media(prefers-color-scheme:dark){rect{fill:#1e2630;stroke:#9fb3c8}text{fill:#eef3fa}.small{fill:#b8c6d6}"
        ".inner{fill:#2a3644}path{stroke:#56b4e9}}</style>"
        '<defs><marker id="to" viewBox="0 0 8 8" refX="7" refY="4" markerWidth="7" markerHeight="7" orient="auto">'
        '<polygon points="0,0 8,4 0,8" fill="#0072b2"/></marker></defs>'
    )
    return "\n".join([head, *lines, *parts, "</svg>", ""])


def _box(x: float, y: float, width: float, tall: float, package: str) -> str:
    text = f'<text x="{x + width / 2:.0f}" y="{y + 21:.0f}">{package.removeprefix("fedsim.")}</text>'
    return f'<rect x="{x:.0f}" y="{y:.0f}" width="{width:.0f}" height="{tall:.0f}" rx="6"/>{text}'


def _inner(levels: list[list[str]], x: float, y: float, width: float) -> list[str]:
    parts = []
    for level in levels:
        each = (width - GAP * (len(level) + 1)) / len(level)
        for place, package in enumerate(level):
            left = x + GAP + place * (each + GAP)
            name = package.rpartition(".")[2]
            parts.append(
                f'<rect class="inner" x="{left:.0f}" y="{y:.0f}" width="{each:.0f}" height="26" rx="4"/>'
                f'<text class="small" x="{left + each / 2:.0f}" y="{y + 17:.0f}">{name}</text>'
            )
        y += 34
    return parts


def _arrow(above: tuple[float, float, float], below: tuple[float, float, float]) -> str:
    (x, _, y), (to, top, _) = above, below
    middle = (y + top) / 2
    curve = f"M{x:.0f},{y:.0f} C{x:.0f},{middle:.0f} {to:.0f},{middle:.0f} {to:.0f},{top - 1:.0f}"
    return f'<path d="{curve}" marker-end="url(#to)"/>'


if __name__ == "__main__":
    PICTURE.write_text(picture())
