// The charts on a run's page and their metrics. A panel is titled after its first metric.
import { Chart, band, color, dash, withOpacity, line, cssVariable } from "./charts.js";
import { metricName, seconds, metricTitle } from "./format.js";

const globalModelPanel = (metric) => ({ hint: "global model on each client's data; band: 10th to 90th percentile", metrics: [`client_${metric}_mean`, `client_${metric}_worst_decile`, `client_${metric}_held_out`], band: [`client_${metric}_q10`, `client_${metric}_q90`] });
const personalModelPanel = (metric) => ({ hint: "each client's own model on its data; band: 10th to 90th percentile", metrics: [`personal_${metric}_mean`, `personal_${metric}_worst_decile`, `last_seen_${metric}_mean`, `personal_${metric}_never_seen`, `personal_${metric}_held_out`], band: [`personal_${metric}_q10`, `personal_${metric}_q90`] });
const PERCENT = { tickformat: ".0%", minallowed: 0, maxallowed: 1 };

// These metrics are an axis, or part of a panel about all clients.
const WITHOUT_PANEL = /^(virtual_s|client_updates|node_accuracy_.+|(client|personal|last_seen)_.+_(sd|q\d+|p\d+|worst_decile|seen|held_out|absent))$/;

// The panels that combine metrics or need a certain axis. Every other metric that declares a chart gets its own.
const PANELS = [
  { ...personalModelPanel("accuracy"), yaxis: PERCENT },
  { hint: "global model on the test set", metrics: ["test_accuracy"], yaxis: PERCENT },
  { hint: "with minimum and maximum; band: 10th to 90th percentile", metrics: ["node_accuracy_mean", "node_accuracy_min", "node_accuracy_max"], band: ["node_accuracy_q10", "node_accuracy_q90"], yaxis: PERCENT },
  { ...globalModelPanel("accuracy"), yaxis: PERCENT },
  { hint: "triggered test examples of other classes that get the target class", metrics: ["attack_success_rate"], yaxis: PERCENT },
  { hint: "on the test set", family: "cluster_accuracy", yaxis: PERCENT },
  { hint: "mean over each cluster's clients, on their own data", family: "cluster_client_accuracy", yaxis: PERCENT },
  { hint: "test loss, and the participants' loss during local training", metrics: ["test_loss", "train_loss", "node_loss_mean"], faint: ["train_loss"], log: false },
  { family: "cluster_loss", log: false },
  { metrics: ["distance"], log: true },
  { hint: "the largest of any client, and the mean over clients", metrics: ["dp_epsilon", "dp_epsilon_mean"], yaxis: { rangemode: "tozero" } },
  { metrics: ["sampling_variance"], log: true },
  { hint: "mean squared distance of the nodes' models from their mean", metrics: ["consensus_distance"], log: true },
  { hint: "total variation distance between the clients' actual and intended weights; 0 is unbiased", metrics: ["objective_tv"], log: false },
  { hint: "estimated variance of each strategy's update over random client samples", family: "probe_variance", log: true },
  { hint: "squared distance between the expected update and the update with all clients", family: "probe_bias2", log: true },
  { hint: "clients selected, and clients whose update was aggregated", metrics: ["cohort_size", "num_invited"], faint: ["num_invited"], yaxis: { rangemode: "tozero" } },
  { hint: "participants that attacked in each round", metrics: ["num_attackers"], yaxis: { rangemode: "tozero" } },
  { hint: "over all rounds so far", metrics: ["attacker_weight"], yaxis: PERCENT },
  { hint: "rounds so far in which the robust rule had too few rows, or trusted none", metrics: ["skipped_steps"], yaxis: { rangemode: "tozero" } },
  { hint: "server steps between sending a model to a client and using its update", metrics: ["staleness_mean", "staleness_max"], faint: ["staleness_max"], yaxis: { rangemode: "tozero" } },
  { hint: "rounds since clients last took part", metrics: ["memory_age_mean", "memory_age_max"], yaxis: { rangemode: "tozero" } },
  { hint: "mean squared distance of the client updates from their mean", metrics: ["update_variance"], log: true },
  { hint: "averaging dissimilar models shrinks the weights", family: "variance_merged", log: true },
  { family: "variance_trained", log: true },
  { family: "variance_before", log: true },
  { metrics: ["round_s"], log: false, yaxis: { rangemode: "tozero" } },
];

// `view.x` names the x axis: "round", or a metric that only grows, such as the simulated time.
export function linePanels(run, series, view) {
  const entries = PANELS.map((panel) => ({ panel, chart: null }));
  return (container) => {
    let added = false;
    for (const name of series.keys()) {
      const tenths = name.match(/^(.+_by_tenth)\.1$/)?.[1];
      if (tenths && !entries.some((one) => one.panel.family === tenths)) entries.splice(-1, 0, { panel: { family: tenths, isByTenth: true }, chart: null });
      const perClient = name.match(/^(client|personal|last_seen)_(.+)_mean$/);
      const [base, tag] = name.split(".");
      if (base.endsWith("_by_tenth") || WITHOUT_PANEL.test(base) || entries.some(({ panel }) => panel.metrics?.includes(name) || panel.family === base)) continue;
      let panel = { hint: view.charts[base]?.hint, ...(tag ? { family: base } : { metrics: [name] }) };
      if (perClient) panel = (perClient[1] === "client" ? globalModelPanel : personalModelPanel)(perClient[2]);
      const loss = entries.findIndex((one) => one.panel.metrics?.includes("test_loss"));
      entries.splice(loss, 0, { panel: { log: false, ...panel }, chart: null });
    }
    for (const one of entries) {
      const names = listPanelMetrics(one.panel, series);
      if (!names.length) continue;
      if (!one.chart) {
        one.chart = (one.panel.isByTenth ? tenthsPanel : linePanel)(run, one.panel, series, view);
        const after = entries.slice(entries.indexOf(one) + 1).find((other) => other.chart);
        container.insertBefore(one.chart.node, after ? after.chart.node : container.querySelector(".full"));
        added = true;
      }
      one.chart.refresh();
    }
    return added;
  };
}

function listPanelMetrics(panel, series) {
  if (!panel.family) return panel.metrics.filter((name) => series.has(name));
  const found = [...series.keys()].filter((name) => name.startsWith(`${panel.family}.`));
  return found.sort((one, other) => other.endsWith(".this") - one.endsWith(".this"));
}

// Convert rounds to an axis by interpolation, because the series are downsampled at different rounds.
function toAxisValues(axis, rounds) {
  if (!axis) return rounds;
  let k = 0;
  return rounds.map((round) => {
    while (k < axis.round.length - 1 && axis.round[k] < round) k += 1;
    const [first, start] = k ? [axis.round[k - 1], axis.value[k - 1]] : [0, 0];
    return start + (axis.value[k] - start) * Math.min(1, (round - first) / (axis.round[k] - first));
  });
}

export function stalenessPanel(run) {
  const rows = () => [["percentile", "staleness"], ...run.summary.staleness.percentiles.entries()];
  return new Chart({ title: "Distribution of staleness", hint: "share of all updates with at most this staleness", file: `${run.id}-staleness`, rows }, () => {
    const { percentiles } = run.summary.staleness;
    const trace = line(percentiles, percentiles.map((_, k) => k / 100), "share of updates", 0, { showlegend: false });
    trace.line.shape = "hv";
    return { traces: [trace], layout: { hovermode: "closest", xaxis: { title: { text: "staleness", standoff: 4 } }, yaxis: { tickformat: ".0%", range: [0, 1.02] } } };
  });
}

function tenthsPanel(run, panel, series) {
  const latest = () => listPanelMetrics(panel, series).map((name) => [Number(name.split(".").at(-1)), series.get(name).value.at(-1)]).sort((one, other) => one[0] - other[0]);
  const rows = () => [["tenth", "value"], ...latest()];
  return new Chart({ title: metricTitle(panel.family), hint: "at the latest evaluation", file: `${run}-${panel.family.replaceAll("_", "-")}`, rows }, () => {
    const trace = { type: "bar", x: latest().map(([tenth]) => tenth), y: latest().map(([, value]) => value), marker: { color: color(0) }, hovertemplate: "tenth %{x}: %{y:.3g}<extra></extra>" };
    return { traces: [trace], layout: { hovermode: "closest", xaxis: { title: { text: "tenth of the clients by p_i (1 takes part least)", standoff: 4 }, dtick: 1 }, yaxis: { rangemode: "tozero" } } };
  });
}

export function privacyPanel(run) {
  const groups = () => run.summary.privacy.by_probability;
  const rows = () => [["p", "epsilon"], ...groups().p.map((p, k) => [p, groups().epsilon[k]])];
  return new Chart({ title: "Epsilon against participation", hint: "means over up to ten groups of clients", file: `${run.id}-epsilon`, rows }, () => {
    const trace = line(groups().p, groups().epsilon, "epsilon", 0, { showlegend: false, mode: "lines+markers" });
    const text = groups().observed ? "share of rounds" : "participation probability p_i";
    return { traces: [trace], layout: { hovermode: "closest", xaxis: { title: { text, standoff: 4 } }, yaxis: { rangemode: "tozero" } } };
  });
}

function linePanel(run, panel, series, view) {
  const label = (name) => (panel.family ? name.slice(panel.family.length + 1).replace(/^this$/, "this run") : metricName(name));
  const rows = () => [["metric", "round", "value"], ...listPanelMetrics(panel, series).flatMap((name) => { const { round, value } = series.get(name); return round.map((r, k) => [name, r, value[k]]); })];
  const title = metricTitle(panel.family ?? listPanelMetrics(panel, series)[0]);
  return new Chart({ title, hint: panel.hint ?? view.charts[panel.metrics?.[0]]?.hint, log: panel.log ?? null, file: `${run}-${title.toLowerCase().replace(/[^a-z0-9]+/g, "-")}`, rows }, () => {
    const names = listPanelMetrics(panel, series);
    const axis = series.get(view.x);
    const traces = names.map((name, k) => {
      const { round, value } = series.get(name);
      const soft = panel.faint?.includes(name);
      const own = color(view.style + k); // the first curve has the color of the run's method
      return line(toAxisValues(axis, round), value, label(name), k, { showlegend: names.length > 1, line: soft ? { color: withOpacity(own, 0.75), width: 1.2 } : { color: own, width: 2, dash: dash(k) } });
    });
    if (panel.faint) traces.sort((one, other) => (one.line.width ?? 0) - (other.line.width ?? 0)); // draw faint lines first
    const [low, high] = (panel.band ?? []).map((name) => series.get(name));
    if (low && high) traces.unshift(band(toAxisValues(axis, low.round), low.value, high.value, view.style));
    return { traces, layout: { xaxis: { title: { text: axis ? metricName(view.x) : "round", standoff: 4 } }, yaxis: panel.yaxis } };
  });
}

// The charts of the latest per-client evaluation. Returns a function that draws a response of /client-scores.
export function clientPanels(run) {
  const charts = new Map();
  const latest = new Map();
  const order = ["client", "personal", "last_seen"];
  return (container, { round, metric, views }) => {
    for (const view of views) {
      latest.set(view.name, view);
      if (!charts.has(view.name)) {
        const rows = () => [["model", view.axis, metric], ...latest.get(view.name).curves.flatMap(({ model, x, y }) => x.map((at, k) => [model, at, y[k]]))];
        const title = `${metric[0].toUpperCase()}${metric.slice(1).replaceAll("_", " ")} ${view.title}`;
        const chart = new Chart({ title, file: `${run}-${metric}-${view.name}`, rows }, () => {
          const traces = latest.get(view.name).curves.map(({ model, label, x, y }) => line(x, y, label, order.indexOf(model), view.name === "distribution" ? {} : { mode: "lines+markers" }));
          return { traces, layout: { xaxis: { title: { text: view.axis, standoff: 4 } }, yaxis: metric === "accuracy" ? { tickformat: ".0%" } : {} } };
        });
        charts.set(view.name, chart);
        container.insertBefore(chart.node, container.querySelector(".full"));
      }
      charts.get(view.name).hint.textContent = `on each client's data, after round ${round}`;
      charts.get(view.name).refresh();
    }
  };
}

// The communication graph of a gossip run. `latest.graph` is a response of /graph.
export function graphPanel(run, latest) {
  return new Chart({ title: "Communication graph", hint: "", className: "full tall", file: `${run}-graph` }, () => {
    const { edges, x, y, scores, metric } = latest.graph;
    const ends = (values) => edges.flatMap(([one, other]) => [values[one], values[other], null]);
    const links = { type: "scatter", mode: "lines", x: ends(x), y: ends(y), line: { color: cssVariable("--soft"), width: 1 }, opacity: 0.35, hoverinfo: "skip" };
    const format = metric === "accuracy" ? ".1%" : ".3~g";
    const outline = { size: scores.length > 40 ? 9 : 15, line: { color: cssVariable("--soft"), width: 1 } };
    const dots = (hasScore, marker, text) => {
      const clients = [...scores.keys()].filter((client) => (scores[client] !== null) === hasScore);
      const pick = (values) => clients.map((client) => values[client]);
      return { type: "scatter", mode: "markers", x: pick(x), y: pick(y), customdata: clients, marker: { ...outline, color: pick(scores), ...marker }, hovertemplate: `client %{customdata}: ${text}<extra></extra>` };
    };
    const scored = dots(true, { colorscale: "Viridis", reversescale: metric !== "accuracy", colorbar: { thickness: 10, outlinewidth: 0, tickformat: format } }, `%{marker.color:${format}}`);
    const others = dots(false, { color: cssVariable("--card") }, "no score");
    return { traces: [links, others, scored], layout: { hovermode: "closest", showlegend: false, xaxis: { visible: false }, yaxis: { visible: false, scaleanchor: "x" } } };
  });
}

export function participationPanel(run, latest) {
  return new Chart({ title: "Participation", hint: "", className: "full", file: `${run}-participation` }, () => {
    const { rounds, clients, share } = latest.blocks;
    const scale = [[0, cssVariable("--heat-low")], [1, cssVariable("--heat-high")]];
    const trace = { type: "heatmap", x: rounds, y: clients, z: share, zmin: 0, colorscale: scale, colorbar: { thickness: 10, outlinewidth: 0, tickformat: ".0%", title: { text: "" } }, hovertemplate: "round %{x}, client %{y}: %{z:.0%}<extra></extra>", xgap: 0, ygap: 0 };
    return { traces: [trace], layout: { hovermode: "closest", xaxis: { title: { text: "round", standoff: 4 } }, yaxis: { title: { text: "client", standoff: 4 }, type: "linear", autorange: "reversed" } } };
  });
}

const PHASES = { choose_s: "choose clients", send_s: "send tasks", train_s: "train (slowest worker)", ship_s: "transfer and wait", step_s: "step (aggregate)", record_s: "record metrics", evaluate_s: "evaluate", save_s: "save checkpoint", probe_s: "variance probe" };

export function phasePanel(run, latest) {
  return new Chart({ title: "Time per phase of a round", hint: "mean over all rounds except the first", file: `${run}-phases`, rows: () => [["phase", "seconds"], ...Object.entries(latest.phases)] }, () => {
    const names = Object.keys(PHASES).filter((name) => latest.phases[name] !== undefined).toReversed();
    const values = names.map((name) => latest.phases[name]);
    const trace = { type: "bar", orientation: "h", x: values, y: names.map((name) => PHASES[name]), marker: { color: color(0) }, text: values.map(seconds), textposition: "auto", textangle: 0, cliponaxis: false, hovertemplate: "%{y}: %{text}<extra></extra>" };
    return { traces: [trace], layout: { hovermode: "closest", margin: { l: 120, r: 40, t: 10, b: 36 }, xaxis: { title: { text: "seconds", standoff: 4 }, showgrid: true, rangemode: "tozero" }, yaxis: { type: "category" } } };
  });
}
