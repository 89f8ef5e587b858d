// Routing, the theme switch, and keyboard shortcuts.
import { destroyCharts, redrawCharts } from "./charts.js";
import { showCompare } from "./compare.js";
import { h, openStorage } from "./dom.js";
import { selectedRuns, showList } from "./list.js";
import { showRun } from "./run.js";
import { showTuning } from "./tuning.js";

const main = document.getElementById("main");
const button = document.getElementById("theme");
const storage = openStorage("localStorage");
const prefersDark = window.matchMedia("(prefers-color-scheme: dark)");
let closePage = () => {};

function setTheme(dark) {
  document.documentElement.dataset.theme = dark ? "dark" : "light";
  button.setAttribute("aria-pressed", String(dark));
  redrawCharts();
}

function toggleTheme() {
  const dark = document.documentElement.dataset.theme !== "dark";
  storage.setItem("theme", dark ? "dark" : "light");
  setTheme(dark);
}

const preferredTheme = () => storage.getItem("theme") ?? (prefersDark.matches ? "dark" : "light");

function route() {
  const [path, search = ""] = location.hash.replace(/^#/, "").split(/\?(.*)/s);
  const params = new URLSearchParams(search);
  closePage();
  destroyCharts();
  const run = /^\/runs\/([A-Za-z0-9_-]{1,64})$/.exec(path);
  const page = run ? "run" : path === "/compare" ? "compare" : path === "" || path === "/" ? "list" : "none";
  for (const link of document.querySelectorAll("[data-page]")) {
    if (link.dataset.page === page) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  if (page === "compare" && !params.has("run") && selectedRuns.get().length) {
    for (const id of selectedRuns.get()) params.append("run", id);
  }
  if (run) closePage = showRun(main, run[1], params);
  else if (page === "compare") closePage = showCompare(main, params);
  else if (path === "/tuning") closePage = showTuning(main, params);
  else if (page === "list") closePage = showList(main, params);
  else {
    closePage = () => {};
    main.replaceChildren(h("div", { className: "card empty" }, h("h1", {}, "There is no such page"), h("p", {}, h("a", { href: "#/" }, "All runs"))));
  }
}

setTheme(preferredTheme() === "dark");
button.addEventListener("click", toggleTheme);
prefersDark.addEventListener("change", () => setTheme(preferredTheme() === "dark"));
window.addEventListener("hashchange", (event) => {
  // This event is queued, so the page that is being left may have written its own address back meanwhile.
  if (location.href !== event.newURL) history.replaceState(null, "", event.newURL);
  route();
  window.scrollTo(0, 0);
});
document.getElementById("skip").addEventListener("click", (event) => { event.preventDefault(); main.focus(); });
document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || /^(INPUT|SELECT|TEXTAREA)$/.test(event.target.tagName)) return;
  if (event.key === "d") toggleTheme();
  if (event.key === "/" && document.getElementById("filter")) {
    event.preventDefault();
    document.getElementById("filter").focus();
  }
});
route();
