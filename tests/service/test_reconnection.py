"""The dashboard stays live through restarts, a proxy's errors and many tabs."""

import pytest
from playwright.sync_api import expect

from fedsim.service.access_control import AccessRules
from tests.service.conftest import TOKEN, complete_run, free_port, listening, round_done, run_started
from tests.service.test_lab_guide import behind_nginx
from tests.service.test_page import BUSY_MS, EACH_RUN, browser

__all__ = ["browser"]
pytestmark = [pytest.mark.browser, pytest.mark.slow]


def wait_for_text(pages, selector, text):
    for page in pages:
        expect(page.locator(selector)).to_contain_text(text, timeout=BUSY_MS)


@pytest.mark.needs("nginx", "openssl")
@pytest.mark.parametrize("tabs", [1, pytest.param(10, marks=pytest.mark.full)])
def test_all_tabs_behind_nginx_show_a_new_run_after_a_restart(tabs, browser, store, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    port = free_port()
    access = AccessRules(TOKEN, hosts=())
    with behind_nginx(f"http://127.0.0.1:{port}/") as url, browser.new_context(ignore_https_errors=True) as context:
        context.set_default_timeout(BUSY_MS)
        pages = [context.new_page() for _ in range(tabs)]
        kinds = set()
        context.on("request", lambda request: kinds.add(request.resource_type))
        with listening(store, access, port):
            assert context.request.post(f"{url}/login", form={"token": TOKEN}).ok
            for page in pages:
                page.goto(f"{url}/{EACH_RUN}")
            wait_for_text(pages, "#link-state", "live")
        assert context.request.get(f"{url}/healthz").status == 502
        wait_for_text(pages, "#link-state", "reconnecting")
        with listening(store, access, port):
            wait_for_text(pages, "#link-state", "live")
            store.write([run_started("a", name="newcomer")])
            wait_for_text(pages, ".runs", "newcomer")
    # A browser has six connections for all of its tabs.
    assert kinds & {"fetch", "eventsource"} == {"fetch"}


@pytest.mark.full
@pytest.mark.parametrize("status", [200, 404, 504])
def test_the_list_recovers_from_a_page_of_the_proxy(browser, store, address, status):
    refused = []

    def refuse(route):
        refused.append(route.request.url)
        route.fulfill(status=status, content_type="text/html", body="<h1>Back soon</h1>")

    store.write(complete_run("a"))
    with browser.new_context() as context:
        page = context.new_page()
        for name in ("changes", "groups"):
            page.route(f"**/api/{name}*", refuse, times=1)
        page.goto(f"{address}/{EACH_RUN}", timeout=BUSY_MS)
        wait_for_text([page], ".runs", "toy")
        assert len(refused) == 2


@pytest.mark.full
def test_the_page_of_a_run_gets_its_charts_and_rounds_after_an_outage(browser, store, address):
    store.write([run_started("a"), round_done("a", 1), round_done("a", 2)])
    with browser.new_context() as context:
        page = context.new_page()
        for pattern in ("**/plotly.min.js", "**/api/runs/a"):
            page.route(pattern, lambda route: route.fulfill(status=404, body="no such backend"), times=1)
        page.goto(f"{address}/#/runs/a", timeout=BUSY_MS)
        page.wait_for_selector(".scatterlayer .trace", state="attached", timeout=BUSY_MS)
        store.write([round_done("a", 3)])
        wait_for_text([page], "#round", "3")
