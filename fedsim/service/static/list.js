// The list of runs. Its whole view is in the address, so it can be reloaded and shared.
import { announce, buildQuery, errorNotice, fetchJson, follow, h, openStorage, outages, redraw, scrollHint, withCode } from "./dom.js";
import { formatInteger } from "./format.js";
import { listCharts } from "./list_charts.js";
import { listControls } from "./list_controls.js";
import { listTable } from "./list_table.js";
import { listTuning } from "./tuning.js";
import { listVerdicts } from "./verdicts.js";

const PAGE = 50;
const POLL_TIMEOUT_MS = 30000;
const MAX_COMPARED_RUNS = 200; // the same limit as in api.py
const TEXTS = ["text", "status", "sort", "offset", "y", "variance", "clients", "charts", "smooth", "trials"];
const LISTS = ["where", "by", "column", "pick", "log", "linear"];

const storage = openStorage("sessionStorage");

export const selectedRuns = {
  get: () => JSON.parse(storage.getItem("chosen") ?? "[]"),
  // Trials are not remembered, because the list of runs could not show them.
  set: (ids, areTrials) => areTrials || storage.setItem("chosen", JSON.stringify(ids)),
};

function buildRequest({ text, status, where, by, column, sort, offset, trials }, limit = PAGE) {
  const state = status === "archived" ? { tag: status } : { status }; // this tag hides a run unless the filter selects it
  return buildQuery({ text, ...state, where, by, column, sort, offset, limit, trials });
}

const count = (number, noun) => `${formatInteger(number)} ${noun}${number === 1 ? "" : "s"}`;

export function showList(main, params) {
  document.title = "Runs · fedsim";
  const view = Object.fromEntries([...TEXTS.map((name) => [name, params.get(name) ?? ""]), ...LISTS.map((name) => [name, params.getAll(name)])]);
  if (!params.size) view.pick = selectedRuns.get();
  const expanded = new Set();
  let list = null;
  let styles = {}; // the curves' styles, by the first run of each row
  let latestRequest = 0;
  let closed = false;
  let hasAskedForTuning = false;
  const charts = listCharts(view, change, (chosen) => {
    if (JSON.stringify(chosen) === JSON.stringify(styles)) return;
    styles = chosen;
    if (!closed && list) show();
  });
  const controls = listControls(view, change, charts.smooth);
  const compare = h("button", { type: "button", className: "primary", id: "compare-chosen", disabled: true, onclick: openComparison }, "Compare");
  const clear = h("button", { type: "button", hidden: true, onclick: () => change({ pick: [] }) }, "Clear selection");
  const all = h("button", { type: "button", id: "select-all", title: "Select all runs that match the filter", onclick: () => selectAll().catch(showError) }, "Select all");
  const summary = h("span", { className: "quiet", id: "counts", role: "status" });
  const container = h("div", { className: "card wide" }, h("p", { className: "quiet empty" }, "Loading ..."));
  const remarks = h("ul", { className: "remarks", "aria-label": "Notes on the marked runs" });
  const pager = h("nav", { className: "bar pager", "aria-label": "Pages of runs" });
  const actions = h("div", { className: "bar" }, summary, h("span", { className: "spacer" }), all, clear, compare);
  const tuning = listTuning(view);
  const verdicts = listVerdicts();
  main.replaceChildren(h("h1", { className: "unseen" }, "Runs"), tuning.maps, controls.node, verdicts.node, charts.node, tuning.links, actions, container, scrollHint(container), remarks, pager);

  function change(changes) {
    if (closed) return;
    const before = buildRequest(view);
    const reorders = ["text", "status", "where", "by", "sort"].some((name) => name in changes);
    Object.assign(view, reorders && { offset: "" }, changes);
    const isNew = buildRequest(view) !== before;
    history[isNew && !("text" in changes) ? "pushState" : "replaceState"](null, "", `#/?${buildQuery(view)}`);
    selectedRuns.set(view.pick, view.trials);
    if (isNew) load();
    else if (list) show();
  }

  async function load() {
    const request = ++latestRequest;
    try {
      const { content } = await fetchJson(`api/groups?${buildRequest(view)}&${buildQuery({ pick: view.pick.slice(0, 2 * MAX_COMPARED_RUNS) })}`);
      if (closed || request !== latestRequest) return;
      list = content;
      if (list.gone.length) change({ pick: view.pick.filter((id) => !list.gone.includes(id)) });
      show();
      if (!view.trials) verdicts.load(buildRequest(view));
    } catch (error) {
      if (request === latestRequest) showError(error);
    }
  }

  const hasRuns = () => !list || list.num_runs > 0 || isFiltered(view);

  function showError(error) {
    controls.update(list);
    container.replaceChildren(errorNotice(error, error.status !== 400 && load));
    remarks.replaceChildren();
    if (error.status === 400) {
      list = null;
      controls.node.hidden = false;
      for (const node of [charts.node, actions]) node.hidden = true;
      pager.replaceChildren();
    }
  }

  function show() {
    const picked = view.pick.length;
    controls.update(list);
    charts.update(list, buildRequest(view));
    // Whether an empty list has "no runs yet" depends on the trials.
    if (hasRuns() || hasAskedForTuning) redraw(container, list.rows.length ? listTable(list, view, { styles, expanded, change }) : empty(view, tuning.hasStudies()));
    controls.node.hidden = !hasRuns() && tuning.maps.hasChildNodes();
    remarks.replaceChildren(...list.remarks.map((text) => h("li", {}, withCode(text))));
    redraw(pager, ...pages(list.num_rows, Number(view.offset), change));
    const counts = `${count(list.num_runs, "run")} in ${count(list.num_rows, "row")}; last values as mean ± standard deviation; –: not measured${view.trials ? "; test metrics are validation scores" : ""}`;
    if (summary.textContent !== counts) summary.textContent = counts;
    actions.hidden = !list.num_runs && !picked;
    compare.textContent = picked > MAX_COMPARED_RUNS ? `Select at most ${MAX_COMPARED_RUNS} runs` : picked ? `Compare ${count(picked, "run")}` : "Compare";
    compare.disabled = !picked || picked > MAX_COMPARED_RUNS;
    clear.hidden = !picked;
  }

  function openComparison() {
    location.hash = `#/compare?${buildQuery({ run: view.pick, metric: view.y, smooth: view.smooth })}`;
  }

  async function selectAll() {
    const { content } = await fetchJson(`api/groups?${buildRequest({ ...view, offset: "" }, MAX_COMPARED_RUNS)}`);
    const pick = content.rows.flatMap((row) => row.runs.map((run) => run.id)).slice(0, MAX_COMPARED_RUNS);
    if (content.num_runs > pick.length) announce(`${content.num_runs} runs match; the first ${pick.length} are selected`);
    change({ pick });
  }

  let loadedState = "";
  async function refresh() {
    const { content } = await fetchJson(`api/changes?${buildQuery({ trials: view.trials })}`, POLL_TIMEOUT_MS);
    // After an outage, a part of the page may be missing although no run has changed.
    const state = `${content.marker} ${outages}`;
    if (!closed && state !== loadedState) {
      loadedState = state;
      await load();
    }
    if (closed) return;
    // Trials have a database of their own, so the marker does not tell of them.
    const describe = () => `${hasAskedForTuning} ${tuning.hasStudies()} ${tuning.maps.hasChildNodes()}`;
    const before = describe();
    await tuning.refresh(hasRuns).catch(() => {});
    hasAskedForTuning = true;
    if (!closed && list && describe() !== before && (!hasRuns() || controls.node.hidden)) show();
  }

  const page = follow(refresh, () => true, (error) => (!list || error.status < 500) && showError(error));
  return () => { closed = true; page.close(); charts.close(); };
}

const isFiltered = (view) => Boolean(view.text || view.status || view.where.length || view.offset);

function empty(view, hasTrials) {
  if (isFiltered(view)) return h("div", { className: "empty" }, h("h2", {}, "No run matches"), h("p", {}, "Change or clear the filter."));
  if (hasTrials) return h("div", { className: "empty" }, h("p", {}, "Trials do not count as results. The final runs appear here when tuning has ended."));
  return h("div", { className: "empty" }, h("h2", {}, "No runs yet"),
    h("p", {}, "Runs appear here while they train, as soon as they write to this store. Start one with"), h("pre", {}, "fedsim new mine\nfedsim run mine.yaml"),
    h("p", {}, "or try the demo:"), h("pre", {}, "fedsim demo"),
    h("p", {}, "A run on another machine sends its metrics here with"), h("pre", {}, `metrics: {service: ${location.origin}, token_env: FEDSIM_TOKEN}`));
}

function pages(total, offset, change) {
  if (total <= PAGE && !offset) return [];
  const last = Math.min(total, offset + PAGE);
  const button = (text, to, disabled) => h("button", { type: "button", "data-key": text, disabled, onclick: () => change({ offset: to > 0 ? String(to) : "" }) }, text);
  const range = h("span", { className: "quiet" }, `${formatInteger(offset + 1)} to ${formatInteger(last)} of ${formatInteger(total)}`);
  return [button("Previous", offset - PAGE, !offset), range, button("Next", offset + PAGE, last >= total)];
}
