// DOM helpers. Strings always become text nodes, so a run's name cannot inject markup.

export const RETRY_MS = 2000;

export function h(tag, attributes = {}, ...children) {
  const node = fill(document.createElement(tag), attributes);
  node.append(...children.flat().filter((child) => child !== null && child !== undefined && child !== false));
  return node;
}

export const escapeLabel = (text) => String(text).replaceAll("&", "&amp;").replaceAll("<", "&lt;"); // Plotly interprets HTML tags in labels

// Return the children for a text with numbers. A browser would break a line inside 1e-05.
export const withNumbers = (text) => text.split(/([-+]?\b\d[\d.]*e[-+]\d+)/).map((part, k) => (k % 2 ? h("span", { className: "whole" }, part) : part)).filter(Boolean);

// Return the children for a note in which backticks enclose code.
export const withCode = (text) => text.split(/`([^`]+)`/).flatMap((part, k) => (k % 2 ? h("code", {}, part) : withNumbers(part)));

// A line that is shown while a box hides some of its columns. Most browsers show no scroll bar at rest.
export function scrollHint(box) {
  const hint = h("p", { className: "quiet scroll-hint", hidden: true }, "Scroll sideways for more →");
  const update = () => requestAnimationFrame(() => (hint.hidden = box.scrollWidth <= box.clientWidth + 1));
  new ResizeObserver(update).observe(box);
  new MutationObserver(update).observe(box, { childList: true });
  return hint;
}

// Return the children for a table that may be wider than its card.
export function scrollBox(label, table) {
  const box = h("div", { className: "wide", tabindex: "0", role: "region", "aria-label": label }, table);
  return [box, scrollHint(box)];
}

export function svg(tag, attributes = {}, ...children) {
  const node = fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes);
  node.append(...children);
  return node;
}

function fill(node, attributes) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value === null || value === undefined || value === false) continue;
    if (name.startsWith("on")) node.addEventListener(name.slice(2), value);
    else if (name in node && typeof value !== "string" && !(node instanceof SVGElement)) node[name] = value;
    else node.setAttribute(name === "className" ? "class" : name, value === true ? "" : value);
  }
  return node;
}

// Replace a node's children. The focus stays on the control with the same `data-key`.
export function redraw(node, ...children) {
  const key = node.contains(document.activeElement) && document.activeElement.dataset.key;
  node.replaceChildren(...children);
  if (key) [...node.querySelectorAll("[data-key]")].find((one) => one.dataset.key === key)?.focus({ preventScroll: true });
}

// An option is [value, text, group]. Unchanged options stay, so that a live update does not close an open list.
export function offer(select, options, chosen) {
  if (select.offered !== String(options)) {
    const groups = new Map([[undefined, select]]);
    select.replaceChildren();
    for (const [value, text, label] of options) {
      if (!groups.has(label)) groups.set(label, select.appendChild(h("optgroup", { label })));
      groups.get(label).append(h("option", { value }, text));
    }
  }
  select.offered = String(options);
  if (select.value !== chosen) select.value = chosen;
}

// Keep a page current. `show` takes what `read` fetched, and returns whether that may still change.
// Pages poll, because a stream would hold one of the six connections that a browser shares among all tabs.
export function follow(read, show, fail) {
  let latest = 0;
  let timer;
  async function load() {
    const [request, start] = [++latest, performance.now()];
    clearTimeout(timer);
    const { content, error } = await read().then((content) => ({ content }), (error) => ({ error }));
    if (request !== latest) return;
    const isLive = error ? (fail(error), !(error.status < 500)) : show(content);
    showConnectionState(isLive ? (error ? "reconnecting" : "live") : "", Boolean(error));
    // A slow answer lengthens the pause, so that watching takes little from the training.
    if (isLive) timer = setTimeout(load, error ? RETRY_MS : Math.max(1000, 5 * (performance.now() - start)));
  }
  load();
  return { load, close: () => { latest++; clearTimeout(timer); showConnectionState(""); } };
}

export function announce(text) {
  document.getElementById("announce").textContent = text;
}

export function showConnectionState(text, lost = false) {
  const node = document.getElementById("link-state");
  node.textContent = text;
  node.classList.toggle("lost", lost);
}

// A reply redraws controls, and a click is lost if its control is replaced between press and release.
async function clickFinished() {
  const deadline = performance.now() + 5000; // a control can stay active after it was dragged
  while (document.querySelector(":is(a, button, summary, [type=checkbox]):active") && performance.now() < deadline) {
    await new Promise((resolve) => setTimeout(resolve, 30));
  }
}

// The number of requests that have failed for a reason that may pass.
export let outages = 0;

// Fetch JSON. On failure, throw an Error with a message for the user, and a `status` if the service itself gave one.
export async function fetchJson(path, timeoutMs = 300000) {
  try {
    return await requestJson(path, timeoutMs);
  } catch (error) {
    if (!(error.status < 500)) outages++;
    throw error;
  }
}

async function requestJson(path, timeoutMs) {
  let response;
  try {
    response = await fetch(path, { headers: { accept: "application/json" }, signal: AbortSignal.timeout(timeoutMs) });
  } catch {
    throw new Error("The service does not answer. Is `fedsim serve` still running?");
  }
  if (response.status === 401) throw new Error("The service requires a token. Reload this page to enter it.");
  const content = await response.json().catch(() => undefined);
  await clickFinished();
  if (response.ok && content !== undefined) return { content, total: Number(response.headers.get("x-total-count") ?? NaN) };
  // While the service is down, a proxy may answer with a page of its own and any status.
  if (!content?.detail) throw new Error(`The service or its proxy returned no data (status ${response.status}).`);
  const detail = Array.isArray(content.detail) ? content.detail.map((one) => `${one.at}: ${one.problem}`).join("; ") : content.detail;
  throw Object.assign(new Error(detail), { status: response.status });
}

export function buildQuery(values) {
  const params = new URLSearchParams();
  for (const [name, value] of Object.entries(values)) {
    for (const one of Array.isArray(value) ? value : [value]) {
      if (one !== "" && one !== null && one !== undefined) params.append(name, one);
    }
  }
  return params.toString();
}

export function errorNotice(error, onRetry) {
  const retry = onRetry && h("button", { type: "button", onclick: onRetry }, "Try again");
  return h("div", { className: "notice error", role: "alert" }, h("p", {}, error.message), retry);
}

export function downloadFile(name, text, type = "text/csv") {
  const link = h("a", { href: URL.createObjectURL(new Blob([text], { type })), download: name });
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 10000);
}

// A browser may deny its storage to a page in a frame. The values then last until the page is closed.
export function openStorage(name) {
  try {
    return window[name];
  } catch {
    const values = new Map();
    return { getItem: (key) => values.get(key), setItem: (key, value) => values.set(key, value) };
  }
}
