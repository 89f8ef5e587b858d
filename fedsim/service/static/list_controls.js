// The list's toolbar: search, filters, grouping and columns.
import { checklist, menu, metricChoices, toggled } from "./controls.js";
import { fetchJson, h, offer, redraw, withNumbers } from "./dom.js";

const STATUSES = ["running", "lost", "completed", "stopped", "diverged", "interrupted", "failed", "archived"];
const SIGNS = { "=": "=", "!=": "≠", "<": "<", "<=": "≤", ">": ">", ">=": "≥" };

const nameKey = (key) => (key === "strategy" ? "method" : key);

export function listControls(view, change, smooth) {
  let list = { settings: [], metrics: [], columns: [] };
  let typing;
  const search = h("input", { type: "search", placeholder: "Search runs", "aria-label": "Search runs", value: view.text, id: "filter", title: "By method, name, study, tag, id or “seed 3” (/)" });
  search.addEventListener("input", () => {
    clearTimeout(typing);
    typing = setTimeout(() => change({ text: search.value.trim() }), 200);
  });
  const status = h("select", { "aria-label": "Status", onchange: () => change({ status: status.value }) },
    h("option", { value: "" }, "Any status"), STATUSES.map((one) => h("option", { value: one, selected: one === view.status }, one)));
  const trials = h("select", { "aria-label": "Runs or trials", hidden: true, onchange: () => (location.hash = `#/?trials=${encodeURIComponent(trials.value)}`) });
  const findTrials = () => fetchJson("api/trials").then(({ content }) => {
    offer(trials, [["", "Runs"], ...content.map((study) => [study, `Trials of ${study}`])], view.trials);
    trials.hidden = !content.length && !view.trials;
  }, () => {});
  const finding = setInterval(() => (trials.isConnected ? findTrials() : clearInterval(finding)), 10000);
  findTrials();
  const settings = () => list.settings.map(({ key }) => [key, nameKey(key), "Settings"]);
  const metrics = () => metricChoices(list.metrics, "metric:");
  // The update error is a column, but no run records it as a metric.
  const derived = () => list.columns.filter(({ key }) => key === "metric:probe_update_error_ratio").map(({ key, title }) => [key, title, "Variance"]);
  const columns = () => (view.column.length ? view.column : list.columns.map(({ key }) => key));
  const filter = menu("Filter", (close) => filterForm(list.settings, (condition) => { close(); change({ where: toggled(view.where, condition, true) }); }));
  const group = menu("Group by", () => checklist([["run", "run (one row each)", "Settings"], ...settings()], view.by, (key, isOn) => change({ by: toggled(view.by, key, isOn) })));
  const choose = menu("Columns", () => checklist([...metrics(), ...derived(), ...settings()], columns(), (key, isOn) => change({ column: toggled(columns(), key, isOn) })));
  const charts = h("input", { type: "checkbox", checked: view.charts !== "off", onchange: () => change({ charts: charts.checked ? "" : "off" }) });
  const chips = h("ul", { className: "chips", "aria-label": "Filters and grouping" });

  function chip(text, changes) {
    const remove = () => { search.focus(); change(changes); };
    return h("li", { className: "card" }, h("span", {}, withNumbers(text)), h("button", { type: "button", "data-key": text, "aria-label": `Remove ${text}`, onclick: remove }, "×"));
  }

  function update(latest) {
    list = latest ?? list;
    smooth.hidden = view.charts === "off" || !list.metrics.length;
    redraw(chips,
      ...view.where.map((condition) => chip(condition, { where: toggled(view.where, condition, false) })),
      ...view.by.map((key) => chip(`grouped by ${nameKey(key)}`, { by: toggled(view.by, key, false) })),
      ...(view.column.length ? [chip("chosen columns", { column: [] })] : []));
  }
  const bar = h("div", { className: "bar menus" }, trials, search, status, filter, group, choose, h("label", { className: "switch" }, charts, "Charts"), smooth);
  return { node: h("div", {}, bar, chips), update };
}

function filterForm(settings, onAdd) {
  const suggestions = h("datalist", { id: "known-values" });
  const suggest = () => suggestions.replaceChildren(...(settings[key.selectedIndex]?.values ?? []).map((value) => h("option", { value })));
  const key = h("select", { "aria-label": "Setting", onchange: suggest }, settings.map((one) => h("option", { value: one.key }, nameKey(one.key))));
  const sign = h("select", { "aria-label": "Relation" }, Object.entries(SIGNS).map(([value, text]) => h("option", { value }, text)));
  const value = h("input", { type: "search", list: "known-values", "aria-label": "Value", placeholder: "Value", required: true });
  suggest();
  const onsubmit = (event) => { event.preventDefault(); onAdd(key.value + sign.value + value.value.trim()); };
  return h("form", { onsubmit }, key, sign, value, suggestions, h("button", { className: "primary" }, "Add filter"));
}
