// The controls that several pages share.
import { h } from "./dom.js";
import { capitalize, formatInteger } from "./format.js";

export const toggled = (keys, key, isOn) => [...keys.filter((one) => one !== key), ...(isOn ? [key] : [])];
export const metricChoices = (metrics, prefix = "") => metrics.map(({ name, title, group }) => [prefix + name, title, capitalize(group)]);

// A button with a panel that `build(close)` fills when it opens. Escape or leaving the panel closes it.
export function menu(title, build) {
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

// `choices` holds [key, text, group]. A search keeps those that contain all of its words.
export function checklist(choices, checked, onToggle) {
  const groups = new Map();
  const labels = choices.map(([key, text, group]) => {
    if (!groups.has(group)) groups.set(group, h("fieldset", {}, h("legend", {}, group)));
    const box = h("input", { type: "checkbox", checked: checked.includes(key), onchange: () => onToggle(key, box.checked) });
    return groups.get(group).appendChild(h("label", { title: key }, box, text));
  });
  const none = h("p", { className: "quiet", hidden: true }, "Nothing matches.");
  const find = h("input", { type: "search", placeholder: "Find", "aria-label": "Find" });
  find.addEventListener("input", () => {
    const words = find.value.toLowerCase().split(/\s+/);
    labels.forEach((label, k) => (label.hidden = !words.every((word) => choices[k].join(" ").toLowerCase().includes(word))));
    for (const group of groups.values()) group.hidden = !group.querySelector("label:not([hidden])");
    none.hidden = labels.some((label) => !label.hidden);
  });
  return h("div", {}, find, h("div", { className: "checklist" }, [...groups.values()], none));
}

// The choice of a page's charts. `read()` returns the `metrics` on offer, and those that are `shown`.
export function metricMenu(read, change) {
  return menu("Metrics", () => {
    let { metrics, shown } = read();
    return checklist(metricChoices(metrics), shown, (name, isOn) => {
      shown = toggled(shown, name, isOn);
      if (shown.length) change({ metric: shown }); // The last chart stays until another is chosen.
    });
  });
}

// A slider for the number of rounds in a moving average. `update` takes the numbers that suit the drawn runs.
export function smoothing(view, change) {
  let windows = [1];
  const text = h("span", { className: "window", "aria-hidden": "true" });
  const slider = h("input", { type: "range", min: "0", "aria-label": "Smoothing", oninput: describe, onchange: () => change({ smooth: slider.value > 0 ? windows[slider.value] : "" }) });
  function describe() {
    text.textContent = slider.value > 0 ? `${formatInteger(windows[slider.value])} rounds` : "off";
    slider.setAttribute("aria-valuetext", text.textContent);
  }
  function update(offered) {
    if (slider.matches(":active")) return;
    const chosen = Number(view.smooth) || 1;
    windows = [...new Set([...offered, chosen])].sort((one, other) => one - other);
    Object.assign(slider, { max: windows.length - 1, value: windows.indexOf(chosen) });
    describe();
  }
  update(windows);
  return { node: h("label", { className: "field" }, "Smoothing", slider, text), update };
}
