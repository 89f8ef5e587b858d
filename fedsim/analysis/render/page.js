// Interaction in an HTML report: follow the system theme, toggle curves from the legend, and show tooltips.
const dark = matchMedia("(prefers-color-scheme: dark)");
const theme = () => (document.documentElement.dataset.theme = dark.matches ? "dark" : "light");
theme();
dark.addEventListener("change", theme);

const short = (value) => (Math.abs(value) >= 1e6 ? value.toExponential(3) : String(Number(value.toPrecision(4))));

function tooltipText(plot, event) {
  const [x0, x1, y0, y1, scale] = plot.dataset.ends.split(" ").map((word) => (isNaN(word) ? word : Number(word)));
  const box = plot.getBoundingClientRect();
  const at = (1000 * (event.clientX - box.left)) / box.width;
  const up = (y) => (scale === "log" ? y0 * (y1 / y0) ** (1 - y / 1000) : y0 + (y1 - y0) * (1 - y / 1000));
  const lines = [];
  let place = null;
  for (const curve of plot.querySelectorAll("polyline")) {
    if (curve.style.display === "none") continue;
    const points = curve.getAttribute("points").split(" ").filter(Boolean).map((pair) => pair.split(",").map(Number));
    if (!points.length) continue;
    const [x, y] = points.reduce((best, one) => (Math.abs(one[0] - at) < Math.abs(best[0] - at) ? one : best));
    place ??= x0 + ((x1 - x0) * x) / 1000;
    lines.push(`${curve.dataset.label}: ${short(up(y))}`);
  }
  const over = plot.dataset.over;
  return place === null ? "" : [`${over} ${over === "round" ? Math.round(place) : short(place)}`, ...lines].join("\n");
}

addEventListener("DOMContentLoaded", () => {
  // On a phone, a wide table lists each row's cells below each other, so that no number is cut.
  for (const table of document.querySelectorAll(".part table")) {
    const headings = table.tHead.rows[0].cells;
    table.classList.toggle("stacks", headings.length > 2);
    for (const cell of table.querySelectorAll("td")) cell.dataset.label = headings[cell.cellIndex].textContent;
  }
  const tooltip = document.getElementById("tooltip");
  for (const plot of document.querySelectorAll(".plot")) {
    plot.addEventListener("pointermove", (event) => {
      tooltip.textContent = tooltipText(plot, event);
      tooltip.hidden = !tooltip.textContent;
      tooltip.style.left = `${Math.max(4, Math.min(event.clientX + 14, innerWidth - tooltip.offsetWidth - 8))}px`;
      tooltip.style.top = `${Math.max(4, event.clientY - tooltip.offsetHeight - 12)}px`;
    });
    plot.addEventListener("pointerleave", () => (tooltip.hidden = true));
  }
  for (const button of document.querySelectorAll("[data-curve]")) {
    button.addEventListener("click", () => {
      const shown = button.getAttribute("aria-pressed") === "false";
      button.setAttribute("aria-pressed", String(shown));
      for (const shape of document.querySelectorAll(`.s${button.dataset.curve}`)) shape.style.display = shown ? "" : "none";
    });
  }
  const open = () => document.querySelector(`details[id="${CSS.escape(location.hash.slice(1))}"]`)?.setAttribute("open", "");
  addEventListener("hashchange", open);
  open();
});
