"""Check the documentation site: warnings fail the build, old addresses redirect, and formulas render offline."""

import os
import re
import subprocess
from pathlib import Path

import pytest
from playwright.sync_api import sync_playwright

from benchmarks.screens import files
from tests.service.test_page import BUSY_MS, OPTIONS, browser_program

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("site")
    command = ["mkdocs", "build", "--strict", "--site-dir", str(folder)]
    subprocess.run(command, cwd=ROOT, check=True, env=os.environ | {"NO_MKDOCS_2_WARNING": "1"})
    return folder


@pytest.mark.slow
def test_addresses_of_merged_pages_redirect(site: Path) -> None:
    merged = re.findall(r"^ +(\S+)\.md: (\S+)\.md$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE)
    assert ("how-to/platforms", "how-to/install") in merged
    for old, new in merged:
        page = site / f"{old}.html"
        (address,) = re.findall(r'http-equiv="refresh" content="0; url=(.*?)"', page.read_text())
        assert (page.parent / address).samefile(site / f"{new}.html")


@pytest.mark.slow
def test_the_address_of_each_card_leads_to_its_report(site: Path) -> None:
    overview = (site / "cards/claims.html").read_text()
    links = {name: address for address, name in re.findall(r'<td><a href="(reports/.*?)">([\w-]+)</a>', overview)}
    assert set(links) == {path.stem for path in ROOT.glob("docs/cards/*.json")}
    for name, address in links.items():
        assert f"fedsim reproduce {name}" in (site / "cards" / address).read_text()


@pytest.mark.browser
@pytest.mark.slow
@pytest.mark.full
def test_formulas_render_without_network_requests(site: Path) -> None:
    pages = [path.relative_to(site) for path in site.rglob("*.html") if 'class="arithmatex"' in path.read_text()]
    assert Path("concepts.html") in pages
    requested: list[str] = []
    with files(site) as address, sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=browser_program(), args=[*OPTIONS], timeout=BUSY_MS)
        tab = browser.new_page(viewport={"width": 390, "height": 844})
        tab.on("request", lambda request: requested.append(request.url))
        for page in pages:
            tab.goto(f"{address}/{page}")
            formulas = tab.locator(".arithmatex").count()
            assert tab.locator(".arithmatex > .katex, .arithmatex > .katex-display").count() == formulas > 0, page
            assert tab.locator(".katex-error").count() == 0, page
            assert tab.evaluate("document.documentElement.scrollWidth <= innerWidth"), page
        browser.close()
    assert all(url.startswith((address, "data:")) for url in requested)
    assert any(url.endswith(".woff2") for url in requested)


@pytest.mark.slow
def test_mkdocs_step_of_check_fails_on_a_broken_link(tmp_path: Path) -> None:
    (options,) = re.findall(r"^ *step .* mkdocs build (.*) --site-dir", (ROOT / "check").read_text(), re.MULTILINE)
    (tmp_path / "mkdocs.yml").write_text("site_name: test\n")
    (tmp_path / "docs").mkdir()
    codes = []
    for target in ("index.md", "missing.md"):
        (tmp_path / "docs" / "index.md").write_text(f"[link]({target})\n")
        build = subprocess.run(["mkdocs", "build", *options.split()], cwd=tmp_path, capture_output=True, check=False)
        codes.append(build.returncode)
    assert codes == [0, 1]
