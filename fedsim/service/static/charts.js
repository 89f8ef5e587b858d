// Plotly charts in the colors of the current theme. Plotly is loaded when the first chart is drawn.
import { h, svg, downloadFile, escapeLabel, RETRY_MS } from "./dom.js";
import { formatCsv, framePicture } from "./exports.js";

const COLORS = 8; // look.css has the palette: the colors --cK and the dashes --dK
const charts = new Set();
let loading = null;

export const color = (k) => cssVariable(`--c${k % COLORS}`);
const dash = (k) => cssVariable(`--d${(k + 3 * Math.floor(k / COLORS)) % COLORS}`).replace("none", "solid");
export const cssVariable = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();

// A sample of an entry of a chart's legend. One without a style is gray.
export function legendSample({ style, isSolid, has_marker: hasMarker }) {
  const ink = style === null ? "var(--soft)" : `var(--c${style % COLORS})`;
  const dashes = isSolid || style === null ? "none" : dash(style).replace("solid", "none");
  const mark = hasMarker ? svg("circle", { cx: "11", cy: "4", r: "4", fill: ink }) : svg("line", { x1: "0", x2: "22", y1: "4", y2: "4", stroke: ink, "stroke-width": "3", "stroke-dasharray": dashes });
  return svg("svg", { width: "22", height: "8", "aria-hidden": "true" }, mark);
}

export const lineSample = (style) => legendSample({ style });

// The same sample as a trace without points, for the legend of a picture.
function sampleTrace({ name, style, isSolid, has_marker: hasMarker }) {
  if (style === null) return { x: [null], y: [null], mode: "lines", line: { color: cssVariable("--soft"), width: 1 } };
  return line([null], [null], name, style, { mode: hasMarker ? "markers" : "lines", marker: { size: 10, color: color(style) } }, isSolid);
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

// A card with one chart of its `value`. `make(value)` returns {traces, layout}, and the axes' `labels` for a picture.
// It is called again when the data, the theme or the card's size changes.
export class Chart {
  constructor({ title, control, className = "", log = null, file, hasRows, onLog, hasOutsideLegend = false }, make) {
    this.onLog = onLog;
    this.make = make;
    this.log = Boolean(log);
    this.busy = false;
    this.plot = h("div", { className: "plot", role: "img", "aria-label": `Chart: ${title}` });
    const scale = log !== null && h("button", { type: "button", "aria-pressed": String(this.log), title: "Logarithmic axis", onclick: () => this.toggle(scale) }, "log");
    const table = hasRows && h("button", { type: "button", title: "Download the data as CSV", onclick: () => downloadFile(`${file}.csv`, formatCsv(this.value)) }, "CSV");
    const picture = h("button", { type: "button", title: "Download the chart as PNG", onclick: () => this.download(file) }, "PNG");
    this.hint = h("p", { className: "hint" });
    this.legend = h("ul", { className: "key", "aria-label": "Curves", hidden: hasOutsideLegend });
    this.node = h("section", { className: `card panel ${className}`, "aria-label": title }, h("header", {}, h("h2", {}, title), h("div", { className: "tools" }, scale, table, picture)), control, this.hint, this.plot, this.legend);
    // A card also changes its size when another one comes or goes, of which Plotly hears nothing.
    this.observer = new ResizeObserver(() => this.drawnSize && this.drawnSize !== this.measure() && this.refresh());
    this.observer.observe(this.plot);
    charts.add(this);
  }

  measure() {
    return `${this.plot.clientWidth} ${this.plot.clientHeight}`;
  }

  destroy() {
    charts.delete(this);
    this.observer.disconnect();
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
    if (this.busy) return void (this.needsRefresh = true);
    this.busy = true;
    try {
      const Plotly = await plotly();
      if (!charts.has(this)) return;
      this.drawnSize = this.measure();
      if (this.plot.clientWidth) {
        const { traces, layout } = this.build();
        await Plotly.react(this.plot, traces, { ...layout, width: this.plot.clientWidth, height: this.plot.clientHeight }, { displayModeBar: false, typesetMath: false });
      }
    } finally {
      this.busy = false;
    }
    if (this.needsRefresh) {
      this.needsRefresh = false;
      await this.refresh();
    }
  }

  build() {
    const { traces, layout: { xaxis, yaxis, ...rest } = {}, labels } = this.make(this.value);
    if (this.log) hideNonPositive(traces);
    const axis = { gridcolor: cssVariable("--grid"), linecolor: cssVariable("--line"), zerolinecolor: cssVariable("--line"), automargin: true, ticks: "", fixedrange: window.innerWidth < 720 };
    const layout = {
      paper_bgcolor: cssVariable("--card"),
      plot_bgcolor: cssVariable("--card"),
      font: { family: "system-ui, sans-serif", size: 12, color: cssVariable("--ink") },
      margin: { l: 44, r: 12, t: 10, b: 36 },
      hovermode: "closest",
      hoverlabel: { namelength: -1, bgcolor: cssVariable("--card"), bordercolor: cssVariable("--line"), font: { color: cssVariable("--ink") } },
      showlegend: false,
      uirevision: `${this.log} ${xaxis?.title?.text}`,
      ...rest,
      xaxis: { ...axis, showgrid: false, ...xaxis },
      yaxis: { ...axis, exponentformat: "power", ...yaxis, ...(this.log ? { ...logAxis(traces, yaxis?.ticksuffix), autorangeoptions: {} } : { type: yaxis?.type ?? "linear" }) },
    };
    return { traces, layout, labels, samples: (this.value.legend ?? []).map(sampleTrace) };
  }

  async download(file) {
    const Plotly = await plotly();
    const parts = inLightTheme(() => this.build());
    for (const name of ["xaxis", "yaxis"]) {
      const { autorange, range } = this.plot.layout?.[name] ?? {};
      if (autorange === false) Object.assign(parts.layout[name], { autorange, range }); // The reader has zoomed in.
    }
    const { data, layout } = framePicture(this.value, parts);
    await Plotly.downloadImage({ data, layout }, { format: "png", scale: 2, width: layout.width, height: layout.height, filename: file });
  }
}

// A picture is for paper. The browser paints nothing before the theme is back.
function inLightTheme(build) {
  const { dataset } = document.documentElement;
  const { theme } = dataset;
  dataset.theme = "light";
  try {
    return build();
  } finally {
    dataset.theme = theme;
  }
}

// A log axis cannot show values <= 0. Lines get a gap there, and bands end a little below the lines, as in figures.
function hideNonPositive(traces) {
  const floor = traces.flatMap((trace) => (trace.fill ? [] : trace.y)).reduce((least, value) => (value > 0 ? Math.min(least, value) : least), Infinity) / 3;
  for (const trace of traces) trace.y = trace.y.map((value) => (trace.fill ? Math.max(value, floor) : value > 0 ? value : null));
}

function logAxis(traces, suffix = "") {
  const values = traces.flatMap((trace) => (trace.fill ? [] : trace.y)).filter((value) => value > 0);
  const [least, most] = [values.reduce((a, b) => Math.min(a, b), Infinity), values.reduce((a, b) => Math.max(a, b), 0)];
  const decades = values.length ? Math.log10(most / least) : 3;
  if (decades > 2) return { type: "log", dtick: Math.ceil(decades / 6), tickformat: suffix && ".6~g" };
  // Label the ticks between powers of ten in full. Plotly would write 2 and 5 for 20 and 50.
  if (decades < 0.7) return { type: "log", tickformat: ".6~g" };
  const first = Math.floor(Math.log10(least));
  const ticks = [0, 1, 2, 3].flatMap((power) => [1, 2, 5].map((digit) => Number(`${digit}e${first + power}`)));
  return { type: "log", tickvals: ticks, ticktext: ticks.map((tick) => tick + suffix) };
}

export function line(x, y, name, k, more = {}, isSolid = false) {
  const few = x.length <= 3;
  return { x, y, name: escapeLabel(name), mode: few ? "lines+markers" : "lines", line: { color: color(k), width: 2, dash: isSolid ? "solid" : dash(k) }, hovertemplate: "%{y:.5g}", ...more };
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
