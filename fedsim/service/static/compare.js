// The comparison page: curves, bands over seeds, and paired differences.
import { lineSample } from "./charts.js";
import { metricMenu, smoothing } from "./controls.js";
import { buildQuery, errorNotice, fetchJson, follow, h, offer, withNumbers } from "./dom.js";
import { selectedRuns } from "./list.js";
import { chartGrid } from "./panels.js";
import { renderTable, resultsTable } from "./results.js";
import { targetCosts } from "./target.js";
import { TRIAL_SCORES } from "./tuning.js";

const BANDS = { auto: "automatic", ci: "95% confidence interval", sd: "± standard deviation", range: "range", none: "none" };

export function showCompare(main, params) {
  document.title = "Compare · fedsim";
  const ids = params.getAll("run");
  if (!ids.length) {
    main.replaceChildren(h("div", { className: "card empty" }, h("h1", {}, "Nothing to compare yet"), h("p", {}, "Select two or more runs in the list. Runs that differ only in the seed are shown as one curve with a confidence band."), h("p", {}, h("a", { href: "#/" }, "Select runs"))));
    return () => {};
  }
  const view = { run: ids, metric: params.getAll("metric"), x: params.get("x") ?? "round", band: Object.hasOwn(BANDS, params.get("band")) ? params.get("band") : "auto", seeds: params.get("seeds"), smooth: params.get("smooth"), target: params.get("target") };
  Object.assign(view, { log: params.getAll("log"), linear: params.getAll("linear"), spread: params.get("spread"), rank: params.get("rank") });
  let metrics = [];
  let compared = []; // a response of /api/compare for each metric
  const remember = (changes) => history.replaceState(null, "", `#/compare?${buildQuery(Object.assign(view, changes))}`);
  const change = (changes) => { remember(changes); page.load(); };
  const select = (name, onchange = (event) => change({ [name]: event.target.value })) => h("select", { id: `choose-${name}`, onchange });
  const field = (label, node) => h("label", { className: "field" }, label, node);
  const [axes, band] = [select("x"), select("band")];
  const smooth = smoothing(view, change);
  const target = targetCosts(view, change);
  const baseline = select("baseline", () => change({ run: [...new Set([...compared[0].groups[baseline.selectedIndex].runs, ...view.run])] }));
  const averageSeeds = h("input", { type: "checkbox", checked: view.seeds !== "apart", id: "choose-seeds", onchange: () => change({ seeds: averageSeeds.checked ? null : "apart" }) });
  const bar = h("div", { className: "bar menus" }, metricMenu(() => ({ metrics, shown: view.metric }), change), field("X axis", axes), smooth.node, field("Band", band), field("Baseline", baseline), target.field, h("label", { className: "switch" }, averageSeeds, "Average over seeds"));
  const chips = h("ul", { className: "chips", "aria-label": "Runs compared" });
  const panels = h("div", { className: "panels compared" });
  const draw = chartGrid(panels, "fedsim-compare", view, remember, () => ({ className: "tall", hasOutsideLegend: true }));
  const differences = h("section", { className: "card table-card", "aria-label": "Differences" });
  const problem = h("div", {}, h("p", { className: "quiet" }, "Loading ..."));
  const results = resultsTable(view, remember);
  const scoring = h("p", { className: "quiet", id: "scoring", hidden: true }, TRIAL_SCORES);
  const body = h("div", { hidden: true }, scoring, bar, target.node, chips, panels, results.node, differences);
  main.replaceChildren(h("h1", { className: "unseen" }, "Compare runs"), problem, body);
  const page = follow(read, show, fail);
  return page.close;

  function fail(error) {
    if (error.status === 404) body.hidden = true;
    problem.replaceChildren(errorNotice(error, page.load), h("p", {}, h("a", { href: "#/" }, "All runs")));
  }

  async function read() {
    const { content } = await fetchJson(`api/charts?${buildQuery(view)}`);
    const replies = await Promise.all((content.shown.length ? content.shown : [""]).map((metric) => fetchJson(`api/compare?${buildQuery({ run: content.runs, metric, x: view.x, points: 4 })}`)));
    return { ...content, compared: replies.map((reply) => reply.content) };
  }

  function remove(removed) {
    const run = view.run.filter((id) => !removed.includes(id));
    // An address without runs stands for those that are selected.
    if (!run.length) selectedRuns.set([]);
    location.hash = `#/compare?${buildQuery({ ...view, run })}`;
  }

  function show(content) {
    remember({ run: content.runs, metric: content.shown });
    selectedRuns.set(view.run, content.are_trials);
    ({ compared, metrics } = content);
    const [{ groups }] = compared;
    const missing = new Set(ids).size - view.run.length;
    problem.replaceChildren(missing ? h("p", { className: "notice error" }, `${missing} of the selected runs are not in this store.`) : "");
    body.hidden = false;
    smooth.update(content.windows);
    offer(axes, Object.entries(content.axes), view.x);
    offer(band, Object.entries(BANDS), view.band);
    offer(baseline, groups.map((group) => [group.label, group.title]), groups[0].label);
    baseline.parentElement.hidden = groups.length < 2;
    averageSeeds.parentElement.hidden = groups.every((group) => group.runs.length < 2);
    band.parentElement.hidden = averageSeeds.parentElement.hidden || !averageSeeds.checked;
    scoring.hidden = !content.are_trials;
    chips.replaceChildren(...groups.map((group) => chip(group, content.troubles, remove)));
    draw(content.charts);
    target.load();
    results.load({ run: view.run, metric: view.metric });
    differences.replaceChildren(h("h2", {}, "Paired differences"), ...compared.flatMap((one, k) => renderTable(one.differences, `differences${k || ""}`, `Paired differences in ${one.metric}`)));
    return content.is_running;
  }
}

// A legend chip for one group: its line style, its number of runs, and a button to remove it.
function chip(group, troubles, remove) {
  const mark = lineSample(group.style);
  const seeds = group.runs.length > 1 ? `${group.runs.length} runs` : `seed ${group.seeds[0]}`;
  const excluded = group.not_counted ? `, excluded: ${group.not_counted}` : "";
  const words = group.runs.map((id) => troubles[id]).filter(Boolean);
  const warnings = [...new Set(words)].map((word) => h("span", { className: "troubled" }, `, ${words.filter((one) => one === word).length} ${word}`));
  const drop = h("button", { type: "button", "aria-label": `Remove ${group.title}`, onclick: () => remove(group.runs) }, "×");
  return h("li", { className: "card" }, mark, h("a", { href: `#/runs/${group.runs[0]}`, title: group.label }, withNumbers(group.title)), h("small", {}, seeds + excluded, warnings), drop);
}
