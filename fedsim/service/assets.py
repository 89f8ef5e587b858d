"""The dashboard's static files, from fedsim and plotly. Only listed files are served, never a path from a request."""

from __future__ import annotations

import gzip
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from hashlib import sha256
from importlib.resources import files

from starlette.requests import Request
from starlette.responses import Response

from fedsim.analysis.render.palette import build_style_sheet

MEDIA_TYPES = {"html": "text/html", "css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}
DASHBOARD_FILES = (
    "index.html", "style.css", "icon.svg", "main.js", "dom.js", "format.js", "charts.js", "list.js", "run.js",
    "panels.js", "compare.js", "results.js", "list_controls.js", "list_table.js", "list_charts.js", "controls.js",
    "target.js", "tuning.js", "verdicts.js", "exports.js",
)  # fmt: skip


@dataclass(frozen=True)
class DashboardStaticFile:
    """One static file of the dashboard."""

    path: str
    read: Callable[[], bytes]

    @cached_property
    def content(self) -> bytes:
        """The bytes of the static file, read on first use."""
        return self.read()

    @cached_property
    def gzipped(self) -> bytes:
        """The bytes of the static file, compressed with gzip."""
        return gzip.compress(self.content, 6, mtime=0)  # no timestamp, so the output is reproducible

    @cached_property
    def etag(self) -> str:
        """The HTTP ETag of the static file, which is a hash of its content."""
        return f'"{sha256(self.content).hexdigest()[:20]}"'

    def build_response(self, request: Request) -> Response:
        """Return the HTTP response for a static file of the dashboard.

        The file is compressed if the browser accepts gzip. The status is 304 if the browser's cached copy is current.
        """
        kind = f"{MEDIA_TYPES[self.path.rpartition('.')[2]]}; charset=utf-8"
        # With `no-cache` the browser revalidates its copy each time, so an upgrade takes effect immediately.
        headers = {"etag": self.etag, "cache-control": "no-cache", "vary": "accept-encoding"}
        if self.etag in request.headers.get("if-none-match", ""):
            return Response(status_code=304, headers=headers)
        if "gzip" in request.headers.get("accept-encoding", ""):
            return Response(self.gzipped, media_type=kind, headers={**headers, "content-encoding": "gzip"})
        return Response(self.content, media_type=kind, headers=headers)


_READERS: dict[str, Callable[[], bytes]] = {
    **{name: (files("fedsim.service") / "static" / name).read_bytes for name in DASHBOARD_FILES},
    "look.css": lambda: build_style_sheet().encode(),
    "plotly.min.js": lambda: (files("plotly") / "package_data" / "plotly.min.js").read_bytes(),
}
ASSETS = {name: DashboardStaticFile(name, read) for name, read in _READERS.items()}
"""All files that are served, by their name under /static/."""
