// The charts above the list: convergence, variance, and which clients took part when. The table is their legend.
import { Chart, band, line } from "./charts.js";
import { buildQuery, fetchJson, h } from "./dom.js";
import { valueFormat } from "./format.js";
import { describeRow } from "./list_table.js";
import { participationPanel } from "./panels.js";

const DEFAULT_CURVES = 8;
const VARIANCES = ["sampling_variance", "probe_variance.this", "consensus_distance", "update_variance", "train_loss"];

export function listCharts(view, change, maxRuns, onStyles) {
  const latest = { curves: [], y: {}, variance: {}, blocks: { rounds: [], clients: [], share: [] } };
  let replies = new Map();
  let shownKey = "";
  const charts = { y: curveChart("Convergence", "y", false), variance: curveChart("Variance", "variance", true), clients: participationPanel("fedsim", latest) };
  const selects = {};
  for (const [name, chart] of Object.entries(charts)) {
    selects[name] = h("select", { "aria-label": `Shown under ${chart.heading.textContent}`, onchange: (event) => change({ [name]: event.target.value }) });
    chart.hint.before(selects[name]);
    chart.node.classList.remove("full");
  }
  const node = h("div", { className: "panels overview", hidden: true }, Object.values(charts).map((chart) => chart.node));

  function curveChart(title, slot, log) {
    const curves = () => latest.curves.map(({ label, style, bands }) => ({ label, style, ...bands[latest[slot].name] }));
    const rows = () => [["group", "round", "mean", "low", "high"], ...curves().flatMap((c) => c.round.map((round, k) => [c.label, round, c.mean[k], c.low[k], c.high[k]]))];
    return new Chart({ title, log, file: `fedsim-${title.toLowerCase()}`, rows, hasOutsideLegend: true }, () => {
      const format = valueFormat(latest[slot].percent);
      const bands = curves().flatMap((c) => (c.high.some((end) => end !== null) ? [band(c.round, c.low, c.high, c.style)] : []));
      const hovertemplate = `%{fullData.name}<br>round %{x}: %{y:${format.hover}}<extra></extra>`;
      const lines = curves().map((c) => line(c.round, c.mean, c.label, c.style, { showlegend: false, hovertemplate }));
      return { traces: [...bands, ...lines], layout: { hovermode: "closest", xaxis: { title: { text: "round", standoff: 4 } }, yaxis: format.axis } };
    });
  }

  // Draw the selected rows of this page, or else its first rows, and return them.
  function update(list) {
    node.hidden = view.charts === "off" || !list.rows.length || !list.metrics.length;
    if (node.hidden) {
      shownKey = "";
      return [];
    }
    const pick = new Set(view.pick);
    const picked = list.rows.filter((row) => row.runs.some((run) => pick.has(run.id)));
    const rows = picked.length ? picked : list.rows.slice(0, DEFAULT_CURVES);
    const find = (...names) => names.map((name) => list.metrics.find((metric) => metric.name === name)).find(Boolean) ?? list.metrics[0];
    const metrics = { y: find(view.y), variance: find(view.variance, ...VARIANCES) };
    const groups = rows.map((row) => ({ label: describeRow(list, row), runs: row.runs.slice(0, maxRuns), version: [row.updated, row.round, row.statuses] }));
    const runs = groups.flatMap(({ label, runs: members, version }) => members.map((run) => ({ id: run.id, version, label: `${label}, seed ${run.seed}` })));
    const run = runs.find(({ id }) => id === view.clients) ?? runs[0];
    let hint = picked.length ? "selected rows" : rows.length < list.num_rows ? `first ${rows.length} rows` : "all rows";
    if (rows.some((row) => row.runs.length > maxRuns)) hint += `, ${maxRuns} runs each`;
    for (const [slot, metric] of Object.entries(metrics)) {
      offer(selects[slot], list.metrics.map(({ name, title }) => [name, title]), metric.name);
      charts[slot].hint.textContent = [hint, metric.averaged, "band: ± standard deviation", metric.note].filter(Boolean).join("; ");
    }
    offer(selects.clients, runs.map(({ id, label }) => [id, label]), run.id);
    draw(groups, metrics, run).catch((error) => {
      shownKey = "";
      replies.clear();
      charts.y.hint.textContent = error.message;
    });
    return rows;
  }

  async function draw(groups, metrics, run) {
    const key = JSON.stringify([groups, metrics, run]);
    if (key === shownKey) return;
    shownKey = key;
    const earlier = replies;
    replies = new Map();
    const read = async (path, version) => {
      const name = JSON.stringify([path, version]);
      replies.set(name, earlier.get(name) ?? fetchJson(path));
      return (await replies.get(name)).content;
    };
    const metric = [metrics.y.name, metrics.variance.name];
    const [styles, blocks, ...bands] = await Promise.all([
      read(`/api/groups/styles?${buildQuery({ run: groups.map((group) => group.runs[0].id) })}`),
      read(`/api/runs/${encodeURIComponent(run.id)}/participation?rows=100&columns=200`, run.version),
      ...groups.map((group) => read(`/api/groups/curves?${buildQuery({ run: group.runs.map(({ id }) => id), metric })}`, group.version)),
    ]);
    if (key !== shownKey) return;
    const curves = groups.map(({ label, runs }, k) => ({ label, style: styles[runs[0].id] ?? k, bands: bands[k] }));
    Object.assign(latest, metrics, { blocks, curves });
    onStyles(styles);
    charts.clients.hint.textContent = blocks.share.length ? "which clients took part when" : "This run has recorded no participants.";
    await Promise.all(Object.values(charts).map((chart) => chart.refresh()));
  }
  return { node, update, close: () => (shownKey = "") };
}

// Unchanged options stay, so that a live update does not close an open list.
function offer(select, options, chosen) {
  if (String([...select.options].map((option) => [option.value, option.textContent])) !== String(options)) {
    select.replaceChildren(...options.map(([value, text]) => h("option", { value }, text)));
  }
  if (select.value !== chosen) select.value = chosen;
}
