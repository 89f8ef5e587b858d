"""Take screenshots of every dashboard page and report, at two widths and in both themes, for visual review.

    python -m benchmarks.screens FOLDER [--docs] [--store DATABASE]

It first runs a small comparison, a gossip run and a sweep. `--docs` adds every page of the documentation site. It
reports pages that overflow the window, request anything from another machine, or log errors.

`--store` shows the dashboard of a finished comparison instead, and also writes the pictures of the
manual, `page-*.png`. Those in docs/figures are of `fedsim compare scenarios/first-comparison.yaml`.
"""

from __future__ import annotations

import argparse
import io
import os
import shlex
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Literal, cast

from PIL import Image
from playwright.sync_api import Browser, Page, sync_playwright

from fedsim.analysis.results.run_set import RunSet
from fedsim.cli import main as fedsim
from fedsim.service.app import create_app
from fedsim.service.http_server import Server, open_listening_socket
from fedsim.service.trials import Trials
from fedsim.store.database import Store

ROOT = Path(__file__).parents[1]
WIDTHS = (1280, 390)
THEMES: tuple[Literal["light", "dark"], ...] = ("light", "dark")
CHROMIUM = os.environ.get("FEDSIM_TEST_CHROMIUM", "/usr/bin/chromium")
CHROMIUM_OPTIONS = (
    "--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run",
    "--disable-background-networking", "--disable-component-update", "--disable-sync",
)  # fmt: skip
SETUP_COMMANDS = (
    "new mine",
    "compare mine.yaml --strategies fedavg,fedstale:beta=0.5,fedvarp --seeds 3 --set rounds=60 --out runs/three -q",
    "run mine.yaml --set probe.every=20 --set strategy.name=fedvarp --out runs/one -q",
    "run mine.yaml --set 'strategy={name: gossip}' --set rounds=40 --out runs/gossip -q",
    "tag runs/one best --note paper",
    "report runs/one --out one.html",
    "report runs/three --out three.html",
    "figure runs/three --y test_accuracy,test_loss --out figure.html",
)
"""The fedsim commands that create the runs and reports for the screenshots."""


class _Quiet(SimpleHTTPRequestHandler):
    def log_message(self, *_: object) -> None:
        return


@contextmanager
def files(folder: Path) -> Iterator[str]:
    """Serve a folder's files over loopback."""
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(_Quiet, directory=str(folder))) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@contextmanager
def live(store: Store) -> Iterator[str]:
    """Serve the dashboard on a loopback port, and yield its address."""
    with open_listening_socket("127.0.0.1", 0) as opened:
        server = Server(create_app(store))
        thread = threading.Thread(target=server.run, kwargs={"sockets": [opened]}, daemon=True)
        thread.start()
        yield f"http://127.0.0.1:{opened.getsockname()[1]}"
        server.should_exit = True
        thread.join()


def faults(page: Page) -> list[str]:
    """Return a list that collects a browser page's errors, warnings and requests to other machines."""
    problems: list[str] = []
    page.on("console", lambda message: problems.append(message.text) if message.type in ("error", "warning") else None)
    page.on("pageerror", lambda error: problems.append(str(error)))
    here = ("http://127.0.0.1", "data:", "blob:")
    page.on(
        "request", lambda request: None if request.url.startswith(here) else problems.append(f"requested {request.url}")
    )
    return problems


def shoot(browser: Browser, pages: dict[str, tuple[str, str]], out: Path) -> None:
    """Save screenshots of pages. `pages` maps each name to an address and a selector that appears when it is ready."""
    for width in WIDTHS:
        for theme in THEMES:
            page = browser.new_page(viewport={"width": width, "height": 860}, color_scheme=theme)
            problems = faults(page)
            for name, (address, ready) in pages.items():
                page.goto("about:blank")
                page.goto(address)
                page.wait_for_selector(ready, timeout=120_000)
                page.wait_for_timeout(400)  # Let the charts finish drawing.
                page.screenshot(path=out / f"{name}-{width}-{theme}.png", full_page=True)
                wide = cast(int, page.evaluate("document.documentElement.scrollWidth - innerWidth"))
                problems += [f"{wide} px too wide"] if wide > 0 else []
                if problems:
                    print(f"{name} at {width}, {theme}: {'; '.join(problems)}")
                    problems.clear()
            page.close()


def shoot_study(browser: Browser, store: Store, out: Path) -> None:
    """Save every page of a study in both themes, and the top of each as a small picture."""
    rows = [run.row for run in sorted(RunSet(store, store.runs()).runs, key=lambda run: run.position)]
    compared = "&".join(f"run={row.run}" for row in rows)
    pages = {
        "study": ("", ".runs"),
        "compare": (f"compare?{compared}&metric=test_accuracy&metric=sampling_variance", ".panel"),
        "run": (f"runs/{rows[0].run}", ".panel"),
        **{f"trials-{study}": (f"?trials={study}", ".runs") for study in Trials(store).list_studies()},
    }
    drawn = "() => [...document.querySelectorAll('.panel')].every((card) => card.querySelector('.xtick, .point'))"
    with live(store) as address, browser.new_page(viewport={"width": WIDTHS[0], "height": 860}) as page:
        page.set_default_timeout(120_000)
        problems = faults(page)
        for name, (place, last) in pages.items():
            page.goto(f"{address}/#/nowhere")
            page.get_by_text("no such page").wait_for()
            page.goto(f"{address}/#/{place}")
            page.wait_for_selector(".panel")
            page.evaluate("document.querySelector('.folder')?.remove()")  # It names a path of this machine.
            for theme in THEMES:
                page.emulate_media(color_scheme=theme)
                page.wait_for_selector(f"[data-theme={theme}] {last}")
                page.wait_for_function(drawn)
                page.wait_for_timeout(400)
                png = page.screenshot(path=out / f"{name}-{theme}.png", full_page=True)
                box = page.locator(last).first.bounding_box()
                if theme == "light" and box:
                    top = Image.open(io.BytesIO(png)).crop((0, 0, WIDTHS[0], int(box["y"] + box["height"]) + 12))
                    top.convert("RGB").quantize(256, Image.Quantize.MAXCOVERAGE, 2).save(
                        out / f"page-{name}.png", optimize=True
                    )
        print(*problems, sep="\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("out", type=Path)
    parser.add_argument("--docs", action="store_true")
    parser.add_argument("--store", type=os.path.abspath)
    given = parser.parse_args()
    out = given.out.absolute()
    out.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as folder, sync_playwright() as playwright:
        os.chdir(folder)
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=CHROMIUM_OPTIONS)
        if given.store:
            with Store(given.store, create=False) as store:
                shoot_study(browser, store, out)
            return
        for command in SETUP_COMMANDS:
            assert fedsim(shlex.split(command)) == 0, command
        written = {path.stem: path.name for path in Path().glob("*.html")} | {
            "comparison": "runs/three/comparison.html"
        }
        with files(Path(folder)) as address:
            shoot(browser, {f"file-{name}": (f"{address}/{at}", "svg") for name, at in written.items()}, out)
        with Store("runs/fedsim.db", busy_s=10) as store, live(store) as address:
            runs = {Path(row.folder).name: row.run for row in store.runs()}
            three = "&".join(f"run={row.run}" for row in store.runs() if "three" in row.folder)
            pages = {
                "list": ("", ".overview .heatmaplayer image"),
                "run": (f"#/runs/{runs['one']}", ".heatmaplayer image"),
                "run-gossip": (f"#/runs/{runs['gossip']}", ".scatterlayer .trace"),
                "compare": (f"#/compare?{three}", "#differences"),
                "compare-nothing": ("#/compare", "h1"),
                "nowhere": ("#/nowhere", "h1"),
            }
            shoot(browser, {f"page-{name}": (f"{address}/{at}", ready) for name, (at, ready) in pages.items()}, out)
        with Store("empty.db") as store, live(store) as address:
            shoot(browser, {"page-empty": (f"{address}/", ".empty h2")}, out)
        if given.docs:
            subprocess.run(["mkdocs", "build", "--quiet", "--site-dir", f"{folder}/site"], cwd=ROOT, check=True)
            site = Path(folder, "site")
            with files(site) as address:
                names = sorted(path.relative_to(site) for path in site.rglob("*.html") if path.name != "404.html")
                shoot(
                    browser,
                    {f"docs-{'-'.join(n.with_suffix('').parts)}": (f"{address}/{n}", "article h1") for n in names},
                    out,
                )
        browser.close()


if __name__ == "__main__":
    main()
