// Format numbers, times and run statuses for display.
import { h, svg } from "./dom.js";

export function formatInteger(value) {
  return value.toLocaleString("en");
}

const LATEST = 253_370_764_800; // the start of the year 9999

function isValidTime(time) {
  return Number.isFinite(time) && time >= 0 && time <= LATEST;
}

export function formatAge(time) {
  if (!isValidTime(time)) return "–";
  const elapsed = Date.now() / 1000 - time;
  if (elapsed < 5) return "now";
  if (elapsed < 90) return `${Math.round(elapsed)} s ago`;
  if (elapsed < 5400) return `${Math.round(elapsed / 60)} min ago`;
  if (elapsed < 129600) return `${Math.round(elapsed / 3600)} h ago`;
  return new Date(time * 1000).toISOString().slice(0, 10);
}

export function formatDateTime(time) {
  if (!isValidTime(time)) return "–";
  return new Date(time * 1000).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "short" });
}

export const capitalize = (text) => text.replace(/^./, (first) => first.toUpperCase());

const SHAPES = {
  completed: "M3 8.5l3.2 3.200L13 5",
  failed: "M4 4l8 8M12 4l-8 8",
  diverged: "M2.500 12.500L6 9l3 1 4.500-7.500",
  stopped: "M4.500 4.500h7v7h-7z",
  interrupted: "M6 4v8M10 4v8",
  lost: "M8 3.500v5M8 11.500v1",
};

// Show the status as text and an icon, so that it does not depend on color alone. `trouble` is a word such as "collapsed".
export function statusBadge({ status, trouble }, count) {
  const shape = trouble ? SHAPES.lost : (SHAPES[status] ?? SHAPES.lost);
  const box = { viewBox: "0 0 16 16", width: "16", height: "16", "aria-hidden": "true" };
  const mark =
    status === "running"
      ? svg("svg", box, svg("circle", { class: "halo", cx: "8", cy: "8", r: "7", fill: "currentColor", opacity: ".3" }), svg("circle", { cx: "8", cy: "8", r: "3.6", fill: "currentColor" }))
      : svg("svg", box, svg("path", { d: shape, fill: "none", stroke: "currentColor", "stroke-width": "2", "stroke-linecap": "round", "stroke-linejoin": "round" }));
  // "Completed" would only soften the word.
  const words = [trouble && status === "completed" ? "" : status, trouble].filter(Boolean).join(", ");
  return h("span", { className: `state ${trouble ? "troubled" : status}` }, mark, count ? `${formatInteger(count)} ${words}` : words);
}

export function progressBar(round, rounds) {
  const share = rounds > 0 ? Math.min(100, (100 * round) / rounds) : 0;
  const bar = h("i");
  bar.style.width = `${share}%`;
  return h("span", { className: "progress", role: "progressbar", "aria-valuemin": "0", "aria-valuemax": String(rounds), "aria-valuenow": String(round), "aria-label": "Completed rounds" }, bar);
}

export const tagChips = (tags) => Object.entries(tags).flatMap(([tag, note]) => [h("span", { className: "tag" }, tag), ...(note ? [h("span", { className: "quiet note" }, note)] : [])]);
