// The charts above the list: convergence, variance, and which clients took part when.
import { metricChoices, smoothing } from "./controls.js";
import { buildQuery, errorNotice, fetchJson, h, offer } from "./dom.js";
import { chartGrid } from "./panels.js";

const SLOTS = [["y", "Convergence"], ["variance", "Variance"], ["clients", "Participation"]];

export function listCharts(view, change, onStyles) {
  let shownKey = "";
  const selects = SLOTS.map(([name, title]) => h("select", { "aria-label": `Shown under ${title}`, onchange: (event) => change({ [name]: event.target.value }) }));
  const smooth = smoothing(view, change);
  const grid = h("div", { className: "panels overview" });
  const problem = h("div");
  const node = h("div", { hidden: true }, problem, grid);
  const draw = chartGrid(grid, "fedsim", view, change, (_, k) => ({ title: SLOTS[k][1], control: selects[k], className: "" }));

  // Draw the selected rows of the page that `query` gave, or else its first rows.
  async function update(list, query) {
    node.hidden = view.charts === "off" || !list.rows.length || !list.metrics.length;
    const pick = list.rows.filter((row) => row.runs.some((run) => view.pick.includes(run.id))).map((row) => row.runs[0].id);
    const path = `api/groups/charts?${query}&${buildQuery({ pick, y: view.y, variance: view.variance, clients: view.clients, smooth: view.smooth })}`;
    const key = JSON.stringify([node.hidden, path, list.rows, list.remarks]);
    if (key === shownKey) return;
    shownKey = key;
    if (node.hidden) return queueMicrotask(() => onStyles({}));
    const { content, error } = await fetchJson(path).catch((error) => ({ error }));
    if (key !== shownKey) return;
    problem.replaceChildren(error ? errorNotice(error) : "");
    if (error) return void (shownKey = "");
    selects.forEach((select, k) => offer(select, k < 2 ? metricChoices(list.metrics) : content.runs, content.shown[k]));
    smooth.update(content.windows);
    onStyles(content.styles);
    draw(content.charts);
  }
  return { node, smooth: smooth.node, update, close: () => (shownKey = "") };
}
