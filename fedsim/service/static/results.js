// The main table of the comparison page, as `fedsim table` makes it, with its exports.
import { buildQuery, downloadFile, errorNotice, fetchJson, h, scrollBox, withCode, withNumbers } from "./dom.js";
import { TRIAL_SCORES } from "./tuning.js";

const SPREADS = { sd: "standard deviation", ci: "95% confidence interval", none: "none" };
const EXPORTS = [["LaTeX", "latex", "tex", "application/x-tex"], ["Markdown", "markdown", "md", "text/markdown"], ["CSV", "csv", "csv", "text/csv"]];

// Return the table's card, and a function that loads the table for {run, metric}. The first run is of the baseline.
// The page's `view` holds the choices `spread` and `rank`, and `remember` stores them.
export function resultsTable(view, remember) {
  let query = null;
  let table = null;
  let latestRequest = 0;
  const onchange = () => { remember({ spread: spread.value, rank: rank.checked ? "1" : null }); load(query); };
  const spread = h("select", { id: "choose-spread", onchange }, Object.entries(SPREADS).map(([value, text]) => h("option", { value, selected: value === view.spread }, text)));
  const rank = h("input", { type: "checkbox", id: "choose-rank", checked: view.rank === "1", onchange });
  const buttons = EXPORTS.map(([name, key, suffix, type]) => h("button", { type: "button", disabled: true, title: `Download the table as ${name}`, onclick: () => downloadFile(`table.${suffix}`, table[key], type) }, name));
  const body = h("div");
  const bar = h("header", { className: "bar" }, h("h2", {}, "Results"), h("span", { className: "spacer" }), h("label", { className: "field" }, "Spread", spread), h("label", { className: "switch" }, rank, "Mean rank"), buttons);

  async function load(wanted) {
    query = wanted;
    const request = ++latestRequest;
    try {
      const { content } = await fetchJson(`api/table?${buildQuery({ ...query, spread: spread.value, rank: rank.checked })}`);
      if (request !== latestRequest) return;
      table = content;
      body.replaceChildren(...renderTable(table, "results", "Table of results"));
    } catch (error) {
      if (request !== latestRequest) return;
      table = null;
      body.replaceChildren(errorNotice(error, () => load(query)));
    }
    for (const button of buttons) button.disabled = !table;
  }
  return { node: h("section", { className: "card table-card", "aria-label": "Results" }, bar, body), load };
}

// Draw a `Table` as fedsim/analysis/render/dashboard.py sends it.
export function renderTable({ header, row_titles: titles, rows, notes, tuning }, id, label) {
  const heads = header.map((spans, depth) => h("tr", {},
    titles.map((title) => (depth === header.length - 1 ? h("th", { scope: "col" }, withNumbers(title)) : h("td"))),
    spans.map(({ text, span }) => h(text ? "th" : "td", { scope: text ? "col" : null, colspan: String(span), className: span > 1 ? "spanning" : "num" }, withNumbers(text)))));
  const levels = header.map((spans) => spans.flatMap(({ text, span }) => Array(span).fill(text)));
  const headings = levels[0]?.map((_, k) => levels.map((level) => level[k]).filter(Boolean).join(", "));
  const lines = rows.map(({ names, cells }) => h("tr", {}, names.map((name) => h("th", { scope: "row" }, withNumbers(name))), cells.map((one, k) => cell(one, headings[k]))));
  const table = h("table", { id, className: "stacked" }, h("thead", {}, heads), h("tbody", {}, lines));
  return [...scrollBox(label, table), h("p", { className: "quiet" }, withCode(notes.join(" "))), ...(tuning ? renderTuning(tuning) : [])];
}

// One line for each method, which opens to its trials. A run that the service has found links to its page.
function renderTuning({ title, methods, stored, commands }) {
  const links = (runs) => runs.filter((id) => stored.includes(id)).flatMap((id) => [" ", h("a", { href: `#/runs/${id}` }, "open")]);
  const line = ({ values, score, runs }) => h("tr", {}, h("th", { scope: "row" }, withNumbers(values)), h("td", { "data-title": "Score" }, h("span", {}, withNumbers(score))), h("td", { "data-title": "Seeds" }, h("span", {}, String(runs.length), links(runs))));
  const head = () => h("thead", {}, h("tr", {}, ["Trial, the chosen first", "Score", "Seeds"].map((text) => h("th", { scope: "col" }, text))));
  function method({ cells: [name, runs, chosen, , margin], trials }) {
    if (!trials.length) return h("p", {}, `${name}: ${margin}`);
    const table = h("table", { className: "stacked" }, head(), h("tbody", {}, trials.map(line)));
    const run = trials.flatMap((trial) => trial.runs).filter((id) => stored.includes(id)).slice(0, 200);
    const compare = run.length > 0 && h("p", {}, h("a", { href: `#/compare?${buildQuery({ run })}` }, "Compare these trials"));
    return h("details", {}, h("summary", {}, withNumbers(`${name}: ${chosen} (runs: ${runs}; tuning margin: ${margin})`)), compare, scrollBox(`Trials of ${name}`, table));
  }
  const hints = commands.map((command) => h("p", { className: "quiet" }, "For the trials' curves, run ", h("code", {}, command)));
  return [h("div", { id: "tuning" }, h("h3", {}, title), h("p", { className: "quiet" }, TRIAL_SCORES), methods.map(method), hints)];
}

function cell({ mean, spread, mark, note, bold }, heading) {
  const remark = note && h("span", { className: "quiet" }, mean ? ` (${note})` : note);
  return h("td", { className: "num", "data-title": heading }, h("span", {}, bold ? h("b", {}, withNumbers(mean)) : withNumbers(mean), spread && withNumbers(` ± ${spread}`), mark, remark));
}
