// The verdicts of the studies in the list. The first is open, and each shows its first settings.
import { fetchJson, h, redraw, withCode } from "./dom.js";

const MAX_OPEN_SETTINGS = 4;

export function listVerdicts() {
  const node = h("section", { id: "verdicts", className: "card verdicts", "aria-label": "Verdicts", hidden: true });
  let latestRequest = 0;
  let shown = "";

  async function load(query) {
    const request = ++latestRequest;
    // The list reports an outage. A verdict that may be out of date is only hidden.
    const { content } = await fetchJson(`api/verdicts?${query}`).catch(() => ({ content: [] }));
    if (request !== latestRequest || JSON.stringify(content) === shown) return;
    shown = JSON.stringify(content);
    node.hidden = !content.length;
    redraw(node, ...content.map(study));
  }
  return { node, load };
}

function study({ study: name, basis, settings, notes }, index) {
  const lines = settings.map(({ setting, verdict, leader }) => h("p", {}, setting && h("b", {}, `${setting}: `), withCode(`${verdict} ${leader}`)));
  const more = lines.splice(MAX_OPEN_SETTINGS);
  return h("details", { open: index === 0 },
    h("summary", { "data-key": `verdict ${name}` }, `Verdict of ${name}`),
    lines,
    more.length > 0 && h("details", {}, h("summary", {}, `${more.length} more`), more),
    h("p", { className: "quiet" }, withCode([basis, ...notes].join(" "))));
}
