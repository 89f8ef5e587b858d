// Draw the charts that fedsim/analysis/render/dashboard.py sends. The service chooses what they show.
import { Chart, band, color, cssVariable, legendSample, line } from "./charts.js";
import { toggled } from "./controls.js";
import { escapeLabel, h, withCode, withNumbers } from "./dom.js";
import { capitalize } from "./format.js";

const axis = (text, more) => ({ title: { text: escapeLabel(text), standoff: 4 }, ...more });
const colorbar = (tickformat) => ({ thickness: 10, outlinewidth: 0, tickformat });

const KINDS = {
  lines({ curves, x, y, percent, scale, least, most, subject, from_zero: isFromZero }) {
    const hovertemplate = percent ? "%{y:.1f}%" : "%{y:.3~g}";
    const bands = curves.filter((c) => c.high.some((end) => end !== null)).map((c) => band(c.x, c.low, c.high, c.style));
    const lines = curves.map((c) => line(c.x, c.mean, c.name, c.style, { hovertemplate }, c.isSolid));
    // Plotly pads a constant curve by 1 on both sides. The margin keeps a line on the limit visible.
    const autorangeoptions = { clipmin: least === null ? undefined : scale * (least - 0.005), clipmax: most === null ? undefined : scale * (most + 0.005) };
    const values = new Set(curves.flatMap((c) => c.mean).filter((one) => one !== null));
    if (percent && values.size === 1) autorangeoptions.include = [0, 100];
    const yaxis = { ticksuffix: percent ? "%" : "", rangemode: isFromZero ? "tozero" : "normal", autorangeoptions };
    return { traces: [...bands, ...lines], labels: { y }, layout: { hovermode: x === "round" && subject ? "x unified" : "closest", xaxis: axis(x, { exponentformat: "SI" }), yaxis } };
  },
  scatter({ series, x, y, log_x: isLogX }) {
    const points = ({ texts, style }) => ({ mode: "markers+text", text: texts.map(escapeLabel), textposition: "top center", textfont: { size: 10, color: color(style) }, marker: { size: 10, color: color(style) }, cliponaxis: false, hovertemplate: "%{text}<br>%{y:,.4~r}, %{x:.3~g} MB" });
    const front = { mode: "lines", line: { color: cssVariable("--soft"), width: 1 }, hoverinfo: "skip" };
    const traces = series.map((one) => ({ x: one.x, y: one.y, name: escapeLabel(one.label), ...(one.marker ? points(one) : front) }));
    return { traces, layout: { xaxis: axis(x, { type: isLogX ? "log" : "linear" }), yaxis: axis(y, { exponentformat: "SI" }) } };
  },
  bars({ title, labels, values, x }) {
    const [along, size] = x ? ["x", "y"] : ["y", "x"]; // Without an axis title, the labels are words, which need room.
    const trace = { type: "bar", orientation: x ? "v" : "h", [along]: labels.map(escapeLabel), [size]: values, marker: { color: color(0) }, texttemplate: "%{value:.3~g}", textangle: 0, insidetextfont: { color: cssVariable("--on-accent") }, hovertemplate: "%{label}: %{value:.3~g}<extra></extra>" };
    return { traces: [trace], labels: { [size]: title }, layout: { [`${along}axis`]: axis(x, { type: "category", autorange: Boolean(x) || "reversed" }) } };
  },
  heat({ rounds, clients, values, most }) {
    const colorscale = [[0, cssVariable("--heat-low")], [1, cssVariable("--heat-high")]];
    const trace = { type: "heatmap", x: rounds, y: clients, z: values, zmin: 0, zmax: most, colorscale, colorbar: colorbar(".1~%"), hovertemplate: "round %{x}, client %{y}: %{z:.0%}<extra></extra>" };
    return { traces: [trace], layout: { xaxis: axis("round"), yaxis: axis("client", { autorange: "reversed" }) } };
  },
  graph({ lines, nodes, percent, limits: [cmin, cmax] }) {
    const ends = (k) => lines.flatMap((points) => [...points.map((point) => point[k]), null]);
    const stroke = { color: cssVariable("--soft"), width: 1 };
    const format = percent ? ".1%" : ".3~g";
    const dots = (hasScore, marker, text) => {
      const clients = [...nodes.keys()].filter((client) => (nodes[client][2] !== null) === hasScore);
      const pick = (k) => clients.map((client) => nodes[client][k]);
      return { mode: "markers", x: pick(0), y: pick(1), customdata: clients, marker: { size: nodes.length > 40 ? 9 : 15, line: stroke, color: pick(2), ...marker }, hovertemplate: `client %{customdata}: ${text}<extra></extra>` };
    };
    const links = { mode: "lines", x: ends(0), y: ends(1), line: stroke, opacity: 0.35, hoverinfo: "skip" };
    const scored = dots(true, { colorscale: "Viridis", reversescale: !percent, cmin, cmax, colorbar: colorbar(format) }, `%{marker.color:${format}}`);
    return { traces: [links, dots(false, { color: cssVariable("--card") }, "no score"), scored], layout: { showlegend: false, xaxis: { visible: false }, yaxis: { visible: false, scaleanchor: "x" } } };
  },
};

// Convert a chart's curves to the unit of its axis, once for the page and its exports.
function inUnit(value) {
  if (!value.curves) return value;
  // The rounding removes the error of the product, as in 57.99999999999999.
  const convert = (numbers) => (value.scale === 1 ? numbers : numbers.map((one) => (one === null ? null : Number((one * value.scale).toPrecision(15)))));
  // On a run's page, no other method needs to be told apart.
  const isSolid = (k) => Boolean(value.metrics) && k === 0;
  const curves = value.curves.map((c, k) => ({ ...c, mean: convert(c.mean), low: convert(c.low), high: convert(c.high), isSolid: isSolid(k) }));
  return { ...value, curves, legend: value.legend.map((entry, k) => ({ ...entry, isSolid: isSolid(k) })) };
}

function showLegend({ value, legend }) {
  const entries = value.legend ?? [];
  const isNamedByTitle = value.subject && entries.length === 1;
  legend.replaceChildren(...(isNamedByTitle ? [] : entries).map((entry) => h("li", {}, legendSample(entry), h("span", {}, withNumbers(entry.name)))));
}

// Return a function that shows a list of charts in `container`. A chart that stays keeps its card, zoom and axis.
// `customize(value, index)` returns further options of its card. The page's `view` lists under `log` and `linear` the
// charts whose axis was switched, and `change` stores them. `log=1` stands for all charts.
export function chartGrid(container, prefix, view, change, customize = () => ({})) {
  let cards = new Map();
  function chooseScale({ log, metric, title }) {
    if (log === undefined) return {};
    const key = metric ?? title;
    const onLog = (isLog) => change({ log: toggled(view.log, key, isLog), linear: toggled(view.linear, key, !isLog) });
    return { log: !view.linear.includes(key) && (log || view.log.includes(key) || view.log.includes("1")), onLog };
  }
  function create(value, index) {
    const file = `${prefix}-${value.title.toLowerCase().replace(/[^a-z0-9]+/g, "-")}`;
    const className = { heat: "full", graph: "full tall" }[value.kind];
    const options = { title: capitalize(value.title), ...chooseScale(value), file, hasRows: Boolean(value.curves || value.labels), className };
    return new Chart({ ...options, ...customize(value, index) }, KINDS[value.kind]);
  }
  return (values) => {
    const earlier = cards;
    const focused = document.activeElement;
    cards = new Map(values.map((value, index) => [`${index} ${value.title}`, earlier.get(`${index} ${value.title}`) ?? create(value, index)]));
    for (const [key, card] of earlier) if (!cards.has(key)) card.destroy();
    [...cards.values()].forEach((card, index) => {
      if (container.children[index] !== card.node) container.insertBefore(card.node, container.children[index] ?? null);
      card.value = inUnit(values[index]);
      showLegend(card);
      card.hint.replaceChildren(...withCode(card.value.caption));
      card.refresh();
    });
    focused?.focus({ preventScroll: true });
  };
}
