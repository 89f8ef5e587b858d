// Plotly charts in the colors of the current theme. Plotly is loaded when the first chart is drawn.
import { h, svg, downloadFile, RETRY_MS } from "./dom.js";

const COLORS = 8; // look.css has the palette: the colors --cK and the dashes --dK
const charts = new Set();
let loading = null;

export const color = (k) => cssVariable(`--c${k % COLORS}`);
const dash = (k) => cssVariable(`--d${(k + 3 * Math.floor(k / COLORS)) % COLORS}`).replace("none", "solid");
export const cssVariable = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();
export const escapeLabel = (text) => String(text).replaceAll("&", "&amp;").replaceAll("<", "&lt;"); // Plotly interprets HTML tags in labels

// A sample of the line style `k`, for a legend outside the chart.
export function lineSample(k) {
  return svg("svg", { width: "22", height: "8", "aria-hidden": "true" }, svg("line", { x1: "0", x2: "22", y1: "4", y2: "4", stroke: `var(--c${k % COLORS})`, "stroke-width": "3", "stroke-dasharray": dash(k).replace("solid", "none") }));
}

function withOpacity(hex, opacity) {
  const parts = [1, 3, 5].map((k) => parseInt(hex.slice(k, k + 2), 16));
  return `rgba(${parts.join(",")},${opacity})`;
}

function plotly() {
  loading ??= new Promise(function request(resolve) {
    const script = h("script", { src: "static/plotly.min.js" });
    script.addEventListener("load", () => resolve(window.Plotly));
    script.addEventListener("error", () => { script.remove(); setTimeout(request, RETRY_MS, resolve); });
    document.head.append(script);
  });
  return loading;
}

export function redrawCharts() {
  for (const chart of charts) chart.refresh();
}

export function destroyCharts() {
  for (const chart of charts) chart.destroy();
}

// A card with one chart. `make()` returns {traces, layout}, and the {title, labels} of a picture. It is called again
// when the data or the theme changes.
export class Chart {
  constructor({ title, control, className = "", log = null, file, rows, onLog, hasOutsideLegend = false }, make) {
    this.onLog = onLog;
    this.hasOutsideLegend = hasOutsideLegend;
    this.make = make;
    this.log = Boolean(log);
    this.busy = false;
    this.plot = h("div", { className: "plot", role: "img", "aria-label": `Chart: ${title}` });
    const scale = log !== null && h("button", { type: "button", "aria-pressed": String(this.log), title: "Logarithmic axis", onclick: () => this.toggle(scale) }, "log");
    const table = rows && h("button", { type: "button", title: "Download the data as CSV", onclick: () => downloadFile(`${file}.csv`, csv(rows())) }, "CSV");
    const picture = h("button", { type: "button", title: "Download the chart as PNG", onclick: () => this.download(file) }, "PNG");
    this.heading = h("h2", {}, title);
    this.hint = h("p", { className: "hint" });
    this.node = h("section", { className: `card panel ${className}`, "aria-label": title }, h("header", {}, this.heading, h("div", { className: "tools" }, scale, table, picture)), control, this.hint, this.plot);
    charts.add(this);
  }

  destroy() {
    charts.delete(this);
    window.Plotly?.purge(this.plot);
    this.node.remove();
  }

  toggle(button) {
    this.log = !this.log;
    button.setAttribute("aria-pressed", String(this.log));
    this.onLog?.(this.log);
    this.refresh();
  }

  async refresh() {
    if (this.node.closest("[hidden]")) return;
    if (this.busy) return void (this.needsRefresh = true);
    this.busy = true;
    try {
      const Plotly = await plotly();
      if (!charts.has(this)) return;
      const { traces, layout = {} } = this.make();
      if (this.log) hideNonPositive(traces);
      await Plotly.react(this.plot, traces, this.layout(layout, traces), { displayModeBar: false, responsive: true, typesetMath: false });
    } finally {
      this.busy = false;
    }
    if (this.needsRefresh) {
      this.needsRefresh = false;
      await this.refresh();
    }
  }

  layout({ xaxis, yaxis, ...rest }, traces) {
    const below = LEGEND_ROW * legendRows(traces, this.plot.clientWidth);
    this.plot.style.marginBottom = below ? "0" : "";
    this.plot.style.height = below > LEGEND_ROW ? `calc(var(--plot) + ${below - LEGEND_ROW}px)` : "";
    const axis = { gridcolor: cssVariable("--grid"), linecolor: cssVariable("--line"), zerolinecolor: cssVariable("--line"), automargin: true, ticks: "", fixedrange: window.innerWidth < 720 };
    return {
      paper_bgcolor: cssVariable("--card"),
      plot_bgcolor: cssVariable("--card"),
      font: { family: "system-ui, sans-serif", size: 12, color: cssVariable("--ink") },
      margin: { l: 44, r: 12, t: 10, b: 36 + below },
      hovermode: "closest",
      hoverlabel: { namelength: -1, bgcolor: cssVariable("--card"), bordercolor: cssVariable("--line"), font: { color: cssVariable("--ink") } },
      legend: { orientation: "h", yref: "container", y: 0, yanchor: "bottom", x: 0, font: { size: 12 } },
      uirevision: `${this.log} ${xaxis?.title?.text}`,
      ...rest,
      xaxis: { ...axis, showgrid: false, ...xaxis },
      yaxis: { ...axis, exponentformat: "power", ...yaxis, ...(this.log ? { ...logAxis(traces), autorangeoptions: {} } : { type: yaxis?.type ?? "linear" }) },
    };
  }

  async download(file) {
    const Plotly = await plotly();
    const [width, height] = [Math.max(900, this.plot.clientWidth), Math.max(420, this.plot.clientHeight)];
    // The page holds the title, the caption and perhaps the legend, but a picture needs its own.
    const { title, labels } = this.make();
    const caption = wrap(this.hint.textContent, width / 7);
    const top = 48 + 16 * caption.length;
    const layout = structuredClone(this.plot.layout);
    layout.title = { text: escapeLabel(title), subtitle: { text: caption.map(escapeLabel).join("<br>"), font: { size: 12 } }, x: 0.02, xanchor: "left", y: 1 - 24 / (height + top), yanchor: "bottom" };
    layout.margin = { l: 64, r: 20, t: top, b: 48 };
    layout.legend = {};
    for (const [name, text] of Object.entries(labels ?? {})) layout[`${name}axis`].title = { text: wrap(text, 60).map(escapeLabel).join("<br>") };
    if (this.hasOutsideLegend) layout.showlegend = true;
    const data = this.plot.data.map((trace) => (this.hasOutsideLegend ? { ...trace, showlegend: !trace.fill } : trace));
    await Plotly.downloadImage({ data, layout }, { format: "png", scale: 2, width, height: height + top, filename: file });
  }
}

const wrap = (text, letters) => (text.match(new RegExp(`\\S.{0,${Math.floor(letters)}}(?=\\s|$)|\\S+`, "g")) ?? []);

const LEGEND_ROW = 21;

function legendRows(traces, width) {
  const names = traces.filter((trace) => trace.name && trace.showlegend !== false && trace.type === undefined).map((trace) => trace.name);
  if (names.length < 2) return 0;
  const entry = 58 + 7 * Math.max(...names.map((name) => name.length));
  return Math.ceil(names.length / Math.max(1, Math.floor((width - 56) / entry)));
}

// A log axis cannot show values <= 0. Lines get a gap there, and bands end a little below the lines, as in figures.
function hideNonPositive(traces) {
  const floor = traces.flatMap((trace) => (trace.fill ? [] : trace.y)).reduce((least, value) => (value > 0 ? Math.min(least, value) : least), Infinity) / 3;
  for (const trace of traces) trace.y = trace.y.map((value) => (trace.fill ? Math.max(value, floor) : value > 0 ? value : null));
}

function logAxis(traces) {
  const values = traces.flatMap((trace) => (trace.fill ? [] : trace.y)).filter((value) => value > 0);
  const decades = values.length ? Math.log10(Math.max(...values) / Math.min(...values)) : 3;
  if (decades > 2) return { type: "log", dtick: Math.ceil(decades / 6), tickformat: "" };
  if (decades < 0.7) return { type: "log" };
  // Label the ticks between powers of ten in full. Plotly would write only 2 and 5.
  const first = Math.floor(Math.log10(Math.min(...values)));
  const ticks = [0, 1, 2, 3].flatMap((power) => [1, 2, 5].map((digit) => Number(`${digit}e${first + power}`)));
  return { type: "log", tickvals: ticks, ticktext: ticks.map(String) };
}

function csv(rows) {
  const cell = (value) => (typeof value === "string" && /[",\n]/.test(value) ? `"${value.replaceAll('"', '""')}"` : (value ?? ""));
  const asText = (value) => (typeof value === "string" && /^[=+\-@\t\r]/.test(value) ? `'${value}` : value); // not a formula
  return rows.map((row) => row.map(asText).map(cell).join(",") + "\n").join("");
}

export function line(x, y, name, k, more = {}) {
  const few = x.length <= 3;
  return { x, y, name: escapeLabel(name), mode: few ? "lines+markers" : "lines", line: { color: color(k), width: 2, dash: dash(k) }, hovertemplate: "%{y:.5g}", ...more };
}

export function band(x, low, high, k, more = {}) {
  const indices = x.map((_, index) => index).filter((index) => low[index] !== null && high[index] !== null);
  const xs = indices.map((index) => x[index]);
  return {
    x: [...xs, ...xs.toReversed()],
    y: [...indices.map((index) => high[index]), ...indices.toReversed().map((index) => low[index])],
    fill: "toself", fillcolor: withOpacity(color(k), 0.18), line: { width: 0 }, mode: "lines", hoverinfo: "skip", showlegend: false, ...more,
  };
}
