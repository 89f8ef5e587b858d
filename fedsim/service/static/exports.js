// A chart as a file that stands alone. Both formats read the value that the page has drawn.
import { escapeLabel } from "./dom.js";
import { capitalize } from "./format.js";

// In pixels. A letter's width is that of a wide font.
const WIDTH = 900;
const HEIGHT = 420;
const LETTER = 7.2;
const LINE = 16;
const LEGEND_LETTERS = 44;

const wrap = (text, letters) => (text.match(new RegExp(`\\S.{0,${Math.floor(letters) - 1}}(?=\\s|$)|\\S{1,${Math.floor(letters)}}`, "g")) ?? []).map(escapeLabel);
const describe = ({ caption }) => caption.replaceAll("`", "");

// Add what the page has around a chart: the title, the run, the caption, the axes' names and the legend.
export function framePicture(value, { traces, layout, labels = {}, samples }) {
  const entries = samples.map((trace, k) => ({ trace, lines: wrap(value.legend[k].name, LEGEND_LETTERS) }));
  const legendWidth = entries.length ? 60 + LETTER * Math.max(...entries.flatMap(({ lines }) => lines.map((text) => text.length))) : 0;
  const width = Math.ceil(WIDTH + legendWidth);
  const title = wrap([capitalize(value.title), value.subject].filter(Boolean).join(": "), (width - 40) / (1.4 * LETTER));
  const caption = wrap(describe(value), (width - 40) / LETTER);
  const top = 30 + 22 * title.length + LINE * caption.length;
  // Plotly would put a legend that is taller than the plot into a box that scrolls.
  const plotHeight = Math.max(HEIGHT, entries.reduce((sum, { lines }) => sum + 6 + LINE * lines.length, 20));
  const height = top + plotHeight + 56;
  const framed = {
    ...layout, width, height,
    title: { text: title.join("<br>"), subtitle: { text: caption.join("<br>"), font: { size: 12 } }, x: 20 / width, xanchor: "left", y: 1 - 28 / height, yanchor: "bottom" },
    margin: { l: 72, r: 24 + legendWidth, t: top, b: 56 },
    legend: { x: 1.02, y: 1, xanchor: "left", yanchor: "top" },
  };
  for (const [name, text] of Object.entries(labels)) framed[`${name}axis`] = { ...layout[`${name}axis`], title: { text: wrap(text, HEIGHT / (1.2 * LETTER)).join("<br>") } };
  if (!entries.length) return { data: traces, layout: framed };
  const data = [...traces.map((trace) => ({ ...trace, showlegend: false })), ...entries.map(({ trace, lines }) => ({ ...trace, name: lines.join("<br>") }))];
  return { data, layout: { ...framed, showlegend: true } };
}

function listBars({ title, x, labels, values, subject }) {
  return [["method", x || "name", title], ...labels.map((label, k) => [subject, label, values[k]])];
}

function listCurves({ x, y, curves, averaged, subject }) {
  const hasNames = Boolean(subject) || curves.some(({ name, group }) => name !== group);
  const hasBands = curves.some(({ high }) => high.some((end) => end !== null));
  const row = (method, name, at, mean, low, high) => [method, ...(hasNames ? [name] : []), at, mean, ...(hasBands ? [low, high] : [])];
  const points = curves.flatMap((c) => c.x.map((at, k) => row(subject ?? c.group, c.name, at, c.mean[k], c.low[k], c.high[k])));
  return [row("method", "curve", x, averaged ? `${y}, ${averaged}` : y, "low", "high"), ...points];
}

// One row for each drawn point. The first has the caption, so that the file stays a plain table.
export function formatCsv(value) {
  const [header, ...rows] = value.curves ? listCurves(value) : listBars(value);
  const cell = (one) => (typeof one === "string" && /[",\n\r]/.test(one) ? `"${one.replaceAll('"', '""')}"` : (one ?? ""));
  const asText = (one) => (typeof one === "string" && /^[=+\-@\t\r]/.test(one) ? `'${one}` : one); // not a formula
  const table = [[...header, "caption"], ...rows.map((row, k) => [...row, k ? "" : describe(value)])];
  return table.map((row) => row.map(asText).map(cell).join(",") + "\n").join("");
}
