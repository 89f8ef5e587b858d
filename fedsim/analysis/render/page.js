// Interaction in an HTML report: follow the system theme, and toggle curves from the legend.
const dark = matchMedia("(prefers-color-scheme: dark)");
const theme = () => (document.documentElement.dataset.theme = dark.matches ? "dark" : "light");
theme();
dark.addEventListener("change", theme);

addEventListener("DOMContentLoaded", () => {
  // On a phone, a wide table lists each row's cells below each other, so that no number is cut.
  for (const table of document.querySelectorAll(".part table")) {
    const headings = table.tHead.rows[0].cells;
    table.classList.toggle("stacks", headings.length > 2);
    for (const cell of table.querySelectorAll("td")) cell.dataset.label = headings[cell.cellIndex].textContent;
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
