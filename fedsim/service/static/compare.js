// The comparison page: curves, bands over seeds, and paired differences.
import { Chart, band, line, lineSample } from "./charts.js";
import { fetchJson, errorNotice, h, showConnectionState, buildQuery } from "./dom.js";
import { addTitles, capitalize, metricName, metricTitle, valueFormat } from "./format.js";
import { selectedRuns } from "./list.js";
import { renderTable, resultsTable } from "./results.js";

const AXES = { round: "rounds", virtual: metricName("virtual_s"), updates: metricName("client_updates"), bytes: "bytes exchanged", up: metricName("bytes_up"), wall: "training time (s)" };
const BANDS = { auto: "automatic", ci: "95% confidence interval", sd: "± standard deviation", range: "range", none: "none" };
const DEFAULT_METRICS = ["personal_accuracy_mean", "test_accuracy", "node_accuracy_mean", "distance", "test_loss", "consensus_distance"];

export function showCompare(main, params) {
  document.title = "Compare · fedsim";
  const ids = params.getAll("run");
  selectedRuns.set(ids);
  if (!ids.length) {
    main.replaceChildren(h("div", { className: "card empty" }, h("h1", {}, "Nothing to compare yet"), h("p", {}, "Select two or more runs in the list. Runs that differ only in the seed are shown as one curve with a confidence band."), h("p", {}, h("a", { href: "#/" }, "Select runs"))));
    return () => {};
  }
  const closers = [];
  let closed = false;
  main.replaceChildren(h("p", { className: "quiet" }, "Loading ..."));
  start();
  return () => { closed = true; closers.forEach((close) => close()); showConnectionState(""); };

  async function start() {
    const found = await Promise.allSettled(ids.map((id) => fetchJson(`/api/runs/${encodeURIComponent(id)}`)));
    if (closed) return;
    const runs = found.filter((one) => one.status === "fulfilled").map((one) => one.value.content);
    for (const run of runs) addTitles(run.summary.declared_metrics ?? {});
    if (!params.has("metric")) runs.sort((one, other) => one.started - other.started);
    const lost = found.find((one) => one.status === "rejected");
    if (!runs.length) return main.replaceChildren(errorNotice(lost.reason, start), h("p", {}, h("a", { href: "#/" }, "All runs")));
    follow(runs, ids.length - runs.length);
  }

  function follow(runs, missing) {
    const metrics = [...new Set(runs.flatMap((run) => run.metrics))].sort();
    const view = { metric: params.get("metric"), x: params.get("x") ?? "round", band: Object.hasOwn(BANDS, params.get("band")) ? params.get("band") : "auto", seeds: params.get("seeds") !== "apart" };
    view.metric = metrics.includes(view.metric) ? view.metric : (DEFAULT_METRICS.find((name) => runs.every((run) => run.metrics.includes(name))) ?? DEFAULT_METRICS.find((name) => metrics.includes(name)) ?? metrics[0] ?? "test_accuracy");
    let result = { runs: [], groups: [], table: [] };
    const select = (label, name, options) => {
      const node = h("select", { id: `choose-${name}` }, options.map(([value, text]) => h("option", { value, selected: value === view[name] }, text)));
      node.addEventListener("change", () => { view[name] = node.value; load(); });
      return h("label", { className: "field" }, label, node);
    };
    const averageSeeds = h("input", { type: "checkbox", checked: view.seeds, id: "choose-seeds" });
    averageSeeds.addEventListener("change", () => { view.seeds = averageSeeds.checked; updateUrl(); show(); });
    const baseline = h("select", { id: "choose-baseline" });
    baseline.addEventListener("change", () => {
      const first = result.groups.find((group) => group.label === baseline.value)?.runs ?? [];
      runs.sort((one, other) => first.includes(other.id) - first.includes(one.id));
      load();
    });
    const chips = h("ul", { className: "chips", "aria-label": "Runs compared" });
    const rows = () => [["group", "run", "seed", "round", view.x, view.metric], ...result.runs.flatMap((run) => run.round.map((r, k) => [run.group, run.id, run.seed, r, run.x[k], run.y[k]]))];
    const chart = new Chart({ title: "Comparison", className: "tall", log: params.get("log") === "1" || view.metric === "sampling_variance", file: "fedsim-compare", rows }, () => draw(result, view));
    const table = h("section", { className: "card table-card", "aria-label": "Differences" });
    const problem = h("div");
    const results = resultsTable();
    const bandField = select("Band", "band", Object.entries(BANDS));
    main.replaceChildren(
      h("h1", { className: "unseen" }, "Compare runs"),
      h("div", { className: "bar" }, select("Metric", "metric", metrics.map((name) => [name, metricName(name)])), select("X axis", "x", Object.entries(AXES)), bandField, h("label", { className: "field" }, "Baseline", baseline), h("label", { className: "switch" }, averageSeeds, "Average over seeds"), h("span", { className: "spacer" }), h("a", { href: "#/" }, "Select runs")),
      chips, ...(missing ? [h("p", { className: "notice error" }, `${missing} of the selected runs are not in this store.`)] : []), problem, chart.node, results.node, table);

    async function load() {
      updateUrl();
      results.load({ run: runs.map((run) => run.id), metric: view.metric });
      try {
        const { content } = await fetchJson(`/api/compare?${buildQuery({ run: runs.map((run) => run.id), metric: view.metric, x: view.x, band: view.band, points: 600 })}`);
        if (closed) return;
        result = content;
        problem.replaceChildren();
        show();
      } catch (error) {
        if (!closed) problem.replaceChildren(errorNotice(error, load));
      }
    }
    function updateUrl() {
      const here = buildQuery({ run: runs.map((run) => run.id), metric: view.metric, x: view.x, band: view.band === "auto" ? null : view.band, seeds: view.seeds ? null : "apart" });
      history.replaceState(null, "", `#/compare?${here}`);
    }
    function show() {
      const several = result.groups.some((group) => group.seeds.length > 1);
      averageSeeds.parentElement.hidden = !several;
      bandField.hidden = !several || !view.seeds;
      chips.replaceChildren(...result.groups.map((group) => chip(group, remove)));
      baseline.replaceChildren(...result.groups.map((group) => h("option", { value: group.label }, group.title)));
      baseline.parentElement.hidden = result.groups.length < 2;
      chart.heading.textContent = result.averaged ? capitalize(result.averaged.title) : metricTitle(view.metric);
      const noMetric = result.runs.length ? "" : "None of these runs reports this metric. ";
      const noAxis = result.runs.length && result.runs.every((run) => run.x.every((x) => x === null)) ? "None of these runs reports the values for this x axis; choose another. " : "";
      chart.hint.textContent = noMetric + noAxis + (result.averaged ? `${result.averaged.curves}${several && view.seeds ? "; " : ""}` : "") + (several && view.seeds ? `mean over seeds${result.band === "none" ? "" : `; band: ${BANDS[result.band]}`}` : "");
      chart.hint.textContent = [chart.hint.textContent, ...(result.notes ?? [])].filter(Boolean).join("; ");
      chart.refresh();
      table.replaceChildren(h("header", {}, h("h2", {}, "Paired differences")), ...renderTable(result.differences, "differences", "Paired differences"));
    }
    function remove(removed) {
      location.hash = `#/compare?${buildQuery({ run: runs.map((run) => run.id).filter((one) => !removed.includes(one)), metric: view.metric, x: view.x, band: view.band })}`;
    }
    load();
    if (runs.some((run) => run.status === "running")) {
      let waiting = null;
      const source = new EventSource("/api/stream");
      source.addEventListener("open", () => showConnectionState("live"));
      source.addEventListener("error", () => showConnectionState("reconnecting", true));
      source.addEventListener("changed", () => (waiting ??= setTimeout(() => { waiting = null; load(); }, 2000)));
      closers.push(() => { source.close(); clearTimeout(waiting); });
    }
  }
}

function draw(result, view) {
  const groupOf = (run) => result.groups.find((group) => group.label === run.group);
  const several = result.groups.some((group) => group.seeds.length > 1);
  const format = valueFormat(result.percent);
  const hovertemplate = `%{y:${format.hover}} (round %{customdata})`;
  let traces;
  if (view.seeds && several) {
    traces = result.groups.flatMap((group) => [
      ...(group.high.some((end) => end !== null) ? [band(group.x, group.low, group.high, group.style, { legendgroup: group.label })] : []),
      line(group.x, group.mean, group.title, group.style, { legendgroup: group.label, customdata: group.round, hovertemplate }),
    ]);
  } else {
    traces = result.runs.map((run) => line(run.x, run.y, `${groupOf(run).title}${several ? `, seed ${run.seed}` : ""}`, groupOf(run).style, { customdata: run.round, hovertemplate }));
  }
  const yaxis = view.metric.includes("accuracy") ? { ...format.axis, minallowed: 0, maxallowed: 1 } : format.axis;
  return { traces, layout: { showlegend: true, hovermode: view.x === "round" ? "x unified" : "closest", xaxis: { title: { text: AXES[view.x], standoff: 6 }, rangemode: "tozero", exponentformat: "SI" }, yaxis } };
}

// A legend chip for one group: its line style, its number of runs, and a button to remove it.
function chip(group, remove) {
  const mark = lineSample(group.style);
  const seeds = group.runs.length > 1 ? `${group.runs.length} runs` : `seed ${group.seeds[0]}`;
  const excluded = group.not_counted ? `, excluded: ${group.not_counted}` : "";
  const drop = h("button", { type: "button", "aria-label": `Remove ${group.title}`, onclick: () => remove(group.runs) }, "×");
  return h("li", { className: "card" }, mark, h("a", { href: `#/runs/${group.runs[0]}`, title: group.label }, group.title), h("small", {}, seeds + excluded), drop);
}
