// The comparison page's answer to a target: a table of what reaching it costs, and time against bytes.
import { buildQuery, errorNotice, fetchJson, h } from "./dom.js";
import { chartGrid } from "./panels.js";
import { renderTable } from "./results.js";

// Return the target's field, the place of the answer, and a function that loads it for `view`.
export function targetCosts(view, change) {
  let latestRequest = 0;
  const input = h("input", { type: "search", id: "choose-target", size: 18, maxLength: 200, placeholder: "test_accuracy=0.9", value: view.target, onchange: () => change({ target: input.value || null }) });
  const panels = h("div", { className: "panels compared" });
  const draw = chartGrid(panels, "fedsim-target", view, change, () => ({ className: "tall" }));
  const table = h("div");
  const node = h("div", { id: "target", hidden: true }, panels, table);

  async function load() {
    const request = ++latestRequest;
    const { content, error } = await fetchJson(`api/target?${buildQuery({ run: view.run, target: view.target })}`).catch((error) => ({ error }));
    if (request !== latestRequest) return;
    node.hidden = !error && !content.table;
    draw(content?.charts ?? []);
    if (error) return table.replaceChildren(errorNotice(error));
    if (document.activeElement !== input) input.value = content.target;
    if (content.table) table.replaceChildren(h("section", { className: "card table-card", "aria-label": "Cost of the target" }, h("h2", {}, "Cost of the target"), renderTable(content.table, "costs", "Table of costs")));
  }
  return { field: h("label", { className: "field" }, "Target", input), node, load };
}
