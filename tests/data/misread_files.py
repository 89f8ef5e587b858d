"""Small files that are easily misread. Each function writes into the current folder and returns `data`."""

import hashlib
import json
from pathlib import Path

import numpy as np
import openpyxl
from PIL import Image

SHEET = [
    ["site", "dose", "age", "y"],
    *([f"s{k // 10}", [1.5, 20.5, 90.5][k // 10], 20 + k * 7 % 41, k % 2] for k in range(30)),
]
RAMP = np.arange(64).reshape(8, 8)


def write_workbook(rows, merged=(), path="t.xlsx"):
    book = openpyxl.Workbook()
    for row in rows:
        book.active.append(row)
    for cells in merged:
        book.active.merge_cells(cells)
    book.save(path)
    return {"dataset": "table", "path": path, "label": "y", "client": "site", "missing": "impute"}


def write_images(images, **keys):
    for name, pixels in images.items():
        Path("d", name).parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(Path("d", name))
    return {"dataset": "image_folder", "path": "d", "size": 8, "crop": "none", "flip": False, "normalise": None, **keys}


def uncomputed_formulas():
    return write_workbook(
        [*SHEET[:20], *([site, f"=C{k}*2", *rest] for k, (site, _, *rest) in enumerate(SHEET[20:], 21))]
    )


def stray_quotes():
    notes = {10: '"so it began', 30: 'and so it ended"'}
    Path("t.tsv").write_text("a\ty\tnote\n" + "".join(f"{k}\t{k % 2}\t{notes.get(k, 'plain')}\n" for k in range(40)))
    return {"dataset": "table", "path": "t.tsv", "label": "y", "features": ["a"], "clients": 2}


def ten_bit_images():
    return write_images({f"c{k % 2}/{k}.png": np.uint16(RAMP * (k + 7)) for k in range(10)}, clients=2)


def fingerprint(data):
    """Return a hash of what a model would see."""
    arrays = [np.asarray(array).tolist() for array in (data.x[:], data.y, data.order, data.offsets, data.values)]
    texts = [getattr(data, name, None) for name in ("texts", "client_ids")]
    return hashlib.sha256(json.dumps([arrays, texts]).encode()).hexdigest()[:12]
