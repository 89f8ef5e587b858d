// The page of one run.
import { metricMenu, smoothing } from "./controls.js";
import { announce, buildQuery, errorNotice, fetchJson, follow, h, offer, scrollBox, withCode, withNumbers } from "./dom.js";
import { capitalize, formatDateTime, formatInteger, progressBar, statusBadge, tagChips } from "./format.js";
import { chartGrid } from "./panels.js";

export function showRun(main, id, params) {
  const address = `api/runs/${encodeURIComponent(id)}`;
  const view = { metric: params.getAll("metric"), x: params.get("x"), smooth: params.get("smooth"), log: params.getAll("log"), linear: params.getAll("linear") };
  const smooth = smoothing(view, change);
  const [head, problem, details] = [h("div", {}, h("p", { className: "quiet" }, "Loading ...")), h("div"), h("div")];
  const axes = h("select", { onchange: () => change({ x: axes.value }) });
  const controls = h("div", { className: "bar menus", hidden: true }, metricMenu(() => shown, change), h("label", { className: "field" }, "X axis", axes), smooth.node);
  const panels = h("div", { className: "panels" });
  const notices = h("details", { className: "card", hidden: true });
  const draw = chartGrid(panels, id, view, change);
  let shown = {};
  const body = h("div", {}, notices, controls, panels, details);
  main.replaceChildren(head, problem, body);
  const page = follow(read, show, (error) => {
    // What a deleted run's page showed is no longer true.
    if (error.status === 404) [shown, body.hidden] = [{}, true];
    if (!shown.run) head.replaceChildren(h("p", {}, h("a", { href: "#/" }, "All runs")));
    problem.replaceChildren(errorNotice(error.status === 404 ? new Error("There is no such run in this store. It may have been deleted.") : error));
  });
  const resumed = setInterval(() => shown.run && shown.run.status !== "running" && page.load(), 5000);
  return () => { page.close(); clearInterval(resumed); };

  function change(changes) {
    history.replaceState(null, "", `#/runs/${id}?${buildQuery(Object.assign(view, changes))}`);
    page.load();
  }

  async function read() {
    const { content: run } = await fetchJson(address);
    const key = JSON.stringify([run.status, run.round, run.updated, run.tags, view]);
    if (key === shown.key) return shown;
    const [charts, messages] = await Promise.all([fetchJson(`${address}/charts?${buildQuery(view)}`), fetchJson(`${address}/notices?limit=200`)]);
    return { key, run, ...charts.content, messages: messages.content };
  }

  function show(content) {
    const { run, messages } = content;
    problem.replaceChildren();
    body.hidden = false;
    if (content === shown) return run.status === "running";
    document.title = `${content.title} · fedsim`;
    const title = h("div", { className: "title" }, h("h1", { title: run.name }, withNumbers(content.title)), statusBadge({ status: run.status, trouble: content.trouble }), tagChips(run.tags), h("a", { href: `#/compare?run=${id}` }, "Compare"), h("a", { href: `${address}/rounds.csv`, download: "" }, "CSV"));
    const ending = content.ending.map((text) => h("p", { className: `notice ending ${content.trouble ? "error" : run.status}` }, withCode(text)));
    head.replaceChildren(title, runMetadata(run, content.method), ...ending, tiles(run, content.latest), ...content.limits.map((text) => h("p", { className: "notice" }, text)));
    controls.hidden = false;
    offer(axes, Object.entries(content.axes), view.x ?? "round");
    smooth.update(content.windows);
    draw(content.charts);
    notices.replaceChildren(...noticeTable(messages));
    // A long list of failures would push the charts off the screen.
    if (notices.hidden) notices.open = messages.length <= 5;
    notices.hidden = !messages.length;
    if (run.status !== shown.run?.status) details.replaceChildren(...detailSections(run));
    announce(`Round ${run.round}`);
    shown = content;
    return run.status === "running";
  }
}

function runMetadata(run, method) {
  const parts = [method, `seed ${run.seed}`, `${formatInteger(run.num_clients)} clients`, `started ${formatDateTime(run.started)}`];
  return h("p", { className: "meta" }, parts.map((part) => h("span", {}, withNumbers(part))), h("span", {}, "ID ", h("span", { className: "mono" }, run.id)), run.folder && h("span", { className: "mono folder" }, run.folder));
}

function tiles(run, { rows }) {
  const tile = (name, ...content) => h("div", { className: "card tile" }, h("dt", {}, capitalize(name)), h("dd", {}, ...content));
  const round = tile("round", h("span", { id: "round" }, formatInteger(run.round)), " ", h("small", {}, `/ ${formatInteger(run.rounds)}`), progressBar(run.round, run.rounds));
  return h("dl", { className: "tiles" }, round, rows.map(({ names: [name], cells: [{ mean, note }] }) => tile(name, h("span", { className: "whole" }, mean), " ", h("small", {}, withNumbers(note)))));
}

function noticeTable(message) {
  const rows = message.toReversed().map((one) => h("tr", {}, h("td", { className: "num" }, String(one.round)), h("td", {}, one.kind), h("td", { className: "num" }, one.client === null ? "" : String(one.client)), h("td", {}, withCode(one.text))));
  const heads = ["Round", "Kind", "Client", "Message"].map((text) => h("th", { scope: "col" }, text));
  return [h("summary", {}, `Warnings and failures (${message.length}${message.length === 200 ? " latest" : ""})`), ...scrollBox("Warnings and failures", h("table", {}, h("thead", {}, h("tr", {}, heads)), h("tbody", {}, rows)))];
}

function detailSections(run) {
  const facts = { "scenario hash": run.scenario_hash, "schedule hash": run.summary.schedule_hash || run.schedule_hash, "parameters (sha256)": run.summary.params_sha256, store: run.summary.store, ...run.versions };
  const rows = Object.entries(facts).filter(([, value]) => value).map(([name, value]) => h("tr", {}, h("th", { scope: "row" }, name), h("td", { className: "mono" }, String(value))));
  return [
    h("details", { className: "card" }, h("summary", {}, "Resolved scenario"), h("pre", { tabindex: "0" }, run.scenario || "The run recorded no scenario.")),
    h("details", { className: "card" }, h("summary", {}, "Versions and hashes"), scrollBox("Versions and hashes", h("table", {}, h("tbody", {}, rows)))),
  ];
}
