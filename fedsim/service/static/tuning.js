// The maps of a study's tuning: each method's validation score over its two rates.
import { buildQuery, errorNotice, fetchJson, follow, h, redraw, scrollBox, withNumbers } from "./dom.js";
import { formatInteger } from "./format.js";

const MAX_OPEN = 3;
const MAX_LINKS = 4;
const PHASES = { running: "Tuning", interrupted: "Tuning was interrupted", lost: "Tuning has stopped reporting", finished: "Tuning has ended" };

export const TRIAL_SCORES = "Tuning scores a trial on validation data: by default, the mean of up to five late evaluations, less a penalty for a sharp fall, averaged over the trial's seeds. So a score can differ from the last value of its curve.";

const trialsAddress = (study) => `#/?${buildQuery({ trials: study.study })}`;
const address = (study) => (study.id ? `#/tuning?${buildQuery({ study: study.id })}` : trialsAddress(study));
const readMaps = (id) => fetchJson(`api/tuning/${encodeURIComponent(id)}`).then(({ content }) => content);

// Redraw a node only if what it shows has changed, so that a tooltip stays open.
function update(node, content, draw) {
  const key = JSON.stringify(content);
  if (node.shown !== key) redraw(node, ...draw(content));
  node.shown = key;
}

// The list's part: the `maps` of the studies that are tuning, and `links` to those of the others.
export function listTuning(view) {
  const maps = h("div", { id: "tuning-maps" });
  const links = h("p", { className: "tuning-links", hidden: true });
  let studies = [];

  async function refresh(hasRuns) {
    const { content } = await fetchJson("api/tuning");
    studies = view.trials ? content.filter((study) => study.id && study.study === view.trials) : content;
    let open = view.trials ? [] : studies.filter((study) => study.state === "running");
    open = open.sort((a, b) => a.study.localeCompare(b.study)).slice(0, MAX_OPEN);
    if (!open.length && !view.trials && !hasRuns()) open = studies.filter((study) => study.id).slice(0, 1);
    const boards = await Promise.all(open.map((study) => readMaps(study.id).catch(() => null)));
    update(maps, boards.filter(Boolean), (all) => all.map((one) => board(one, "h2")));
    const others = studies.filter((study) => !open.includes(study));
    links.hidden = !others.length;
    update(links, others.map(({ id, study, state }) => ({ id, study, state })), (all) => listLinks(all, MAX_LINKS));
  }
  return { maps, links, refresh, hasStudies: () => studies.length > 0 };
}

function listLinks(studies, limit) {
  const link = (study) => h("a", { href: address(study), "data-key": study.id ?? study.study }, `${study.id ? "Tuning" : "Trials"} of ${study.study}`, ["finished", "unknown"].includes(study.state) ? "" : ` (${study.state})`);
  const more = studies.length > limit ? [h("a", { href: "#/tuning" }, `${studies.length - limit} more`)] : [];
  return [...studies.slice(0, limit).map(link), ...more];
}

// The page of one study's maps, or without a study the links to all.
export function showTuning(main, params) {
  document.title = "Tuning · fedsim";
  const id = params.get("study");
  const node = h("div", {}, h("p", { className: "quiet" }, "Loading ..."));
  main.replaceChildren(node);
  const read = () => (id ? readMaps(id) : fetchJson("api/tuning").then(({ content }) => content));
  const all = (studies) => [h("h1", {}, "Tuning"), h("p", { className: "tuning-links" }, studies.length ? listLinks(studies, Infinity) : "No study has trials.")];
  function show(content) {
    update(node, content, id ? (one) => [board(one, "h1")] : all);
    return content.state !== "finished";
  }
  const fail = (error) => (!node.shown || error.status < 500) && update(node, error.message, () => [errorNotice(error)]);
  return follow(read, show, fail).close;
}

function board(study, heading) {
  const counts = `${formatInteger(study.done)} of ${formatInteger(study.budget)} trials`;
  const key = (className, sample, text) => h("span", {}, h("span", { className: `cell ${className}`, "aria-hidden": "true" }, sample), text);
  const maps = h("div", { className: "maps" }, study.searches.map((search) => map(search, study, heading === "h1" ? "h2" : "h3")));
  maps.style.setProperty("--columns", String(Math.max(1, ...study.searches.map((search) => search.x.ticks.length))));
  return h("section", { className: "board", "aria-label": `Tuning of ${study.study}` },
    h("div", { className: "title" }, h(heading, {}, `${PHASES[study.state]}: ${study.study}`), h("span", { className: "quiet" }, counts), h("a", { href: trialsAddress(study), "data-key": study.id }, "List the trials")),
    h("p", { className: "meta map-key" }, key("best", "", "a stronger color is better"), key("leader", "", study.state === "finished" ? "chosen" : "leader"),
      study.state === "running" && key("running", "", "running"), study.state === "running" && key("waiting", "", "waiting"), key("failed", "×", "failed"), h("span", {}, `A click opens a trial. ${TRIAL_SCORES} Seeds differ in difficulty, so the leader need not have the best mean. The margin is what more tuning could still gain.`)),
    maps);
}

function map(search, study, heading) {
  const cells = new Map(search.cells.map((cell) => [`${cell.x} ${cell.y}`, cell]));
  const rows = search.y.ticks.map((tick, y) => h("tr", {}, tick ? h("th", { scope: "row" }, tick) : h("td"),
    search.x.ticks.map((_, x) => h("td", {}, cells.has(`${x} ${y}`) && trial(cells.get(`${x} ${y}`), `${study.id} ${search.name}`)))));
  const ticks = h("tr", {}, h("td"), search.x.ticks.map((tick) => h("th", { scope: "col" }, tick)));
  const counts = `${search.done} of ${search.budget} trials${search.failed ? `, ${search.failed} failed` : ""}`;
  const margin = h("span", {}, `margin ${search.margin || "unknown"}`);
  return h("article", { className: "card map" },
    h("header", {}, h(heading, {}, search.name), h("span", { className: "quiet" }, counts)),
    h("p", {}, search.best ? [`${search.score} `, h("b", {}, search.best), ", ", margin] : "No score yet"),
    h("p", { className: "quiet" }, withNumbers(search.leader || "\u00a0")),
    search.y.name && h("p", { className: "axis" }, `↑ ${search.y.name}`),
    scrollBox(`Scores of ${search.name} in ${study.study}`, h("table", {}, h("tbody", {}, rows.reverse(), ticks))),
    h("p", { className: "axis num" }, `${search.x.name} →`));
}

function trial(cell, map) {
  const isWaiting = cell.is_pending && !cell.running && !cell.score && !cell.has_failed;
  const states = [cell.is_leader && "leader", cell.running && "running", isWaiting && "waiting", cell.has_failed && "failed"].filter(Boolean);
  const seeds = cell.score && `${cell.score}, mean of ${cell.runs.length} ${cell.runs.length === 1 ? "seed" : "seeds"}`;
  const title = `${cell.values}: ${[seeds, ...states].filter(Boolean).join("; ")}`;
  const run = cell.running ?? cell.runs[0];
  const link = run ? { href: `#/runs/${encodeURIComponent(run)}`, "data-key": `${map} ${cell.x} ${cell.y}` } : { role: "img" };
  const node = h(run ? "a" : "span", { className: ["cell", ...states].join(" "), title, "aria-label": title, ...link }, cell.score || (cell.has_failed ? "×" : ""));
  if (cell.score) node.style.setProperty("--strength", String(cell.strength));
  return node;
}
