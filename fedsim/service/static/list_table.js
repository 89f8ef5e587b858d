// The list's table: one line per group of runs, which opens to show its seeds.
import { lineSample } from "./charts.js";
import { h, withNumbers } from "./dom.js";
import { formatAge, formatInteger, statusBadge, tagChips } from "./format.js";

const isMetric = (key) => key.startsWith("metric:");
const nameColumn = ({ title, percent }) => title + (percent ? " (%)" : "");
// A dotted key may wrap between its words.
const withBreaks = (text) => text.split(/(?<=[._])(?=[a-z])/).flatMap((part, k) => (k ? [h("wbr"), part] : part));
const SHORT_VALUE = 24;

export function listTable(list, view, { styles, expanded, change }) {
  const picked = new Set(view.pick);
  const columns = list.columns.map((column) => ({ ...list.metrics.find(({ name }) => `metric:${name}` === column.key), ...column }));
  const leading = [...columns, { key: "metric:" }].findIndex(({ key }) => isMetric(key)); // a seed's name spans these settings

  // The first click puts the best values on top, the second reverses the order, and the third restores it.
  function heading(column) {
    const { key, better } = column;
    const orders = better === "higher" ? [`-${key}`, key, ""] : [key, `-${key}`, ""];
    const next = orders[(orders.indexOf(view.sort) + 1) % orders.length];
    const direction = view.sort === key ? "ascending" : view.sort === `-${key}` ? "descending" : null;
    const button = h("button", { type: "button", "data-key": `sort ${key}`, title: `Sort by ${key}`, onclick: () => change({ sort: next }) }, withBreaks(nameColumn(column)));
    return h("th", { scope: "col", className: isMetric(key) ? "num" : "", "aria-sort": direction }, button);
  }

  function checkbox(ids, label, key) {
    const count = ids.filter((id) => picked.has(id)).length;
    const onchange = (event) => change({ pick: [...view.pick.filter((id) => !ids.includes(id)), ...(event.target.checked ? ids : [])] });
    const box = h("input", { type: "checkbox", checked: count === ids.length, indeterminate: count > 0 && count < ids.length, "aria-label": `Compare ${label}`, "data-key": key, onchange });
    return h("td", { className: "pick-cell" }, h("label", { className: "pick" }, box));
  }

  function lines(row) {
    const ids = row.runs.map((run) => run.id);
    const [first] = ids;
    const isSingle = ids.length === 1;
    const isOpen = !isSingle && expanded.has(first);
    const toggle = () => { expanded[isOpen ? "delete" : "add"](first); change({}); };
    // The run of a study is called "scenario: method", and the method may have a column of its own.
    const methods = row.cells[columns.findIndex(({ key }) => key === "strategy")] ?? [];
    const title = methods.length === 1 && row.title.includes(`: ${methods[0]}`) ? row.title.split(": ")[0] : row.title;
    const name = isSingle ? runLink(first, title) : h("button", { type: "button", "aria-expanded": String(isOpen), "data-key": `open ${first}`, title: row.name, onclick: toggle }, title);
    const line = h("tr", { [isSingle ? "data-run" : "data-group"]: first, "data-chosen": ids.some((id) => picked.has(id)) },
      checkbox(ids, isSingle ? `${row.name}, seed ${row.runs[0].seed}` : row.label, `row ${first}`),
      h("td", { className: "sample" }, first in styles && lineSample(styles[first])),
      h("td", { className: "name" }, name, tagChips(row.tags), isOpen ? [] : tagChips(tagsOfSeeds(row))),
      columns.map((column, k) => (isMetric(column.key) ? metricCell(row.cells[k], ids.length, column) : settingCell(row.cells[k], column))),
      statusCell(row),
      h("td", { className: "quiet age" }, formatAge(row.updated)));
    const members = (isOpen ? row.runs : []).map((run) => h("tr", { "data-run": run.id, className: "member" },
      checkbox([run.id], `${row.name}, seed ${run.seed}`, `run ${run.id}`), h("td"),
      h("td", { className: "name", colspan: String(1 + leading) }, runLink(run.id, `seed ${run.seed}`), h("span", { className: "mono quiet" }, ` ${run.id}`), tagChips(run.tags)),
      columns.slice(leading).map((column) => (isMetric(column.key) ? scoreCell(run.scores[column.key], column) : h("td"))),
      h("td", { colspan: "2" }, statusBadge(run))));
    return [line, ...members];
  }

  const plain = (text, className) => h("th", { scope: "col" }, h("span", { className }, text));
  const head = h("tr", {}, plain("Compare", "unseen"), plain("Curve", "unseen"), heading({ key: "name", title: "name" }), columns.map(heading), plain("runs"), plain("updated"));
  return h("table", { className: "runs" }, h("thead", {}, head), h("tbody", {}, list.rows.flatMap(lines)));
}

const runLink = (id, text) => h("a", { href: `#/runs/${id}`, title: text, "data-key": `link ${id}` }, text);

function settingCell(values, { key, title }) {
  const one = (value) => h("span", { className: value.length <= SHORT_VALUE ? "whole" : "long" }, withNumbers(value));
  const texts = values.length > 3 ? [`${values.length} values: `, one(values[0]), " to ", one(values.at(-1))] : values.flatMap((value, k) => (k ? [", ", one(value)] : one(value)));
  if (key === "strategy") return h("td", { className: "setting method" }, values.length > 3 ? `${values.length} methods` : withNumbers(values.join(", ")));
  return h("td", { className: "setting", "data-title": title }, h("span", {}, texts));
}

// The tags that only some runs of a row have, each with their seeds.
function tagsOfSeeds({ runs, tags }) {
  const own = new Set(runs.flatMap((run) => Object.keys(run.tags)).filter((tag) => !Object.hasOwn(tags, tag)));
  const seeds = (tag) => runs.filter((run) => Object.hasOwn(run.tags, tag)).map((run) => run.seed);
  return Object.fromEntries([...own].map((tag) => [`${tag}: ${seeds(tag).length > 3 ? `${seeds(tag).length} runs` : `seed ${seeds(tag).join(", ")}`}`, ""]));
}

function scoreCell(text, column, ...remarks) {
  const cell = h("td", { className: "metric num", "data-title": nameColumn(column) }, h("span", {}, text ?? "–"), remarks.filter(Boolean).flatMap((remark) => [" ", h("span", { className: "quiet" }, remark)]));
  return text ? cell : Object.assign(cell, { className: "metric num quiet" });
}

function metricCell({ text: [mean, spread], count, marks = [] }, numRuns, column) {
  return scoreCell(mean, column, spread && `± ${spread}`, count && count < numRuns && `(${count} of ${numRuns})`, mean && marks.length && `(${marks.join(", ")})`);
}

function statusCell(row) {
  const states = new Map();
  for (const run of row.runs) {
    const key = `${run.status} ${run.trouble}`;
    states.set(key, [run, 1 + (states.get(key)?.[1] ?? 0)]);
  }
  const badges = [...states.values()].map(([run, count]) => statusBadge(run, row.runs.length > 1 && count));
  const progress = row.statuses.running ? `round ${formatInteger(row.round)} / ${formatInteger(row.rounds)}` : "";
  const pooled = row.num_settings > 1 && h("span", { className: "tag" }, `${formatInteger(row.num_settings)} settings`);
  return h("td", { className: "status" }, badges, h("span", { className: "quiet" }, progress), pooled);
}
