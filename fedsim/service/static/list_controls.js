// The list's toolbar: search, filters, grouping and columns.
import { h, redraw } from "./dom.js";

const STATUSES = ["running", "completed", "stopped", "diverged", "interrupted", "failed", "archived"];
const SIGNS = { "=": "=", "!=": "≠", "<": "<", "<=": "≤", ">": ">", ">=": "≥" };

const nameKey = (key) => (key === "strategy" ? "method" : key);
const toggled = (keys, key, isOn) => [...keys.filter((one) => one !== key), ...(isOn ? [key] : [])];

export function listControls(view, change) {
  let list = { settings: [], metrics: [], columns: [] };
  let typing;
  const search = h("input", { type: "search", placeholder: "Search by name, study, tag or id", "aria-label": "Search runs", value: view.text, id: "filter", title: "Press / to search" });
  search.addEventListener("input", () => {
    clearTimeout(typing);
    typing = setTimeout(() => change({ text: search.value.trim() }), 200);
  });
  const status = h("select", { "aria-label": "Status", onchange: () => change({ status: status.value }) },
    h("option", { value: "" }, "Any status"), STATUSES.map((one) => h("option", { value: one, selected: one === view.status }, one)));
  const settings = () => list.settings.map(({ key }) => [key, nameKey(key)]);
  const metrics = () => list.metrics.map(({ name, title }) => [`metric:${name}`, title]);
  const columns = () => (view.column.length ? view.column : list.columns.map(({ key }) => key));
  const filter = menu("Filter", (close) => filterForm(list.settings, (condition) => { close(); change({ where: toggled(view.where, condition, true) }); }));
  const group = menu("Group by", () => checklist([["run", "run (one row each)"], ...settings()], view.by, (key, isOn) => change({ by: toggled(view.by, key, isOn) })));
  const choose = menu("Columns", () => checklist([...metrics(), ...settings()], columns(), (key, isOn) => change({ column: toggled(columns(), key, isOn) })));
  const charts = h("input", { type: "checkbox", checked: view.charts !== "off", onchange: () => change({ charts: charts.checked ? "" : "off" }) });
  const chips = h("ul", { className: "chips", "aria-label": "Filters and grouping" });

  function chip(text, changes) {
    const remove = () => { search.focus(); change(changes); };
    return h("li", { className: "card" }, text, h("button", { type: "button", "data-key": text, "aria-label": `Remove ${text}`, onclick: remove }, "×"));
  }

  function update(latest) {
    list = latest ?? list;
    redraw(chips,
      ...view.where.map((condition) => chip(condition, { where: toggled(view.where, condition, false) })),
      ...view.by.map((key) => chip(`grouped by ${nameKey(key)}`, { by: toggled(view.by, key, false) })),
      ...(view.column.length ? [chip("chosen columns", { column: [] })] : []));
  }
  const bar = h("div", { className: "bar menus" }, search, status, filter, group, choose, h("label", { className: "switch" }, charts, "Charts"));
  return { node: h("div", {}, bar, chips), update };
}

// A button with a panel that `build(close)` fills when it opens. Escape or leaving the panel closes it.
function menu(title, build) {
  const panel = h("div", { className: "card menu-panel", role: "group", "aria-label": title, tabindex: "-1", hidden: true });
  const button = h("button", { type: "button", "aria-expanded": "false", onclick: () => setOpen(panel.hidden) }, title);
  const node = h("div", { className: "menu" }, button, panel);
  const close = () => { button.focus(); setOpen(false); };
  function setOpen(isOpen) {
    panel.hidden = !isOpen;
    button.setAttribute("aria-expanded", String(isOpen));
    if (!isOpen) return;
    panel.replaceChildren(build(close));
    panel.querySelector("input, select").focus();
  }
  node.addEventListener("keydown", (event) => event.key === "Escape" && close());
  node.addEventListener("focusout", (event) => node.contains(event.relatedTarget) || setOpen(false));
  return node;
}

function checklist(choices, checked, onToggle) {
  const labels = choices.toSorted(([one], [other]) => checked.includes(other) - checked.includes(one)).map(([key, text]) =>
    h("label", { title: key }, h("input", { type: "checkbox", checked: checked.includes(key), onchange: (event) => onToggle(key, event.target.checked) }), text));
  const find = h("input", { type: "search", placeholder: "Find", "aria-label": "Find" });
  find.addEventListener("input", () => {
    for (const label of labels) label.hidden = !`${label.title} ${label.textContent}`.toLowerCase().includes(find.value.toLowerCase());
  });
  return h("div", {}, find, h("div", { className: "checklist" }, labels));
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
