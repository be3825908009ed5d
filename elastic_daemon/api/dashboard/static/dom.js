// DOM and formatting helpers. Data is always inserted as text, never as markup.

const SVG = "http://www.w3.org/2000/svg";

export const byId = (id) => document.getElementById(id);

function populate(node, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children);
  return node;
}

export const el = (tag, attributes = {}, ...children) => populate(document.createElement(tag), attributes, children);
export const svg = (tag, attributes = {}, ...children) => populate(document.createElementNS(SVG, tag), attributes, children);
export const icon = (name) => svg("svg", { class: "icon", "aria-hidden": "true" }, svg("use", { href: `#i-${name}` }));

export function setIcon(use, name) {
  if (use.getAttribute("href") !== `#i-${name}`) use.setAttribute("href", `#i-${name}`);
}

// Skips unchanged text, which screen readers would announce again.
export function setText(node, text) {
  if (node.textContent !== text) node.textContent = text;
}

// Renders one child per row. Children are reused by key, so that they keep the focus.
export function keyed(parent, rows, keyOf, create, update = () => {}) {
  const old = new Map([...parent.children].map((node) => [node.dataset.key, node]));
  let previous = null;
  for (const row of rows) {
    const key = String(keyOf(row));
    let node = old.get(key);
    if (!node) {
      node = create(row);
      node.dataset.key = key;
    }
    old.delete(key);
    const next = previous ? previous.nextSibling : parent.firstChild;
    if (next !== node) parent.insertBefore(node, next);
    update(node, row);
    previous = node;
  }
  for (const node of old.values()) node.remove();
}

export const plural = (count, singular, pluralForm = `${singular}s`) => `${count} ${count === 1 ? singular : pluralForm}`;

export function duration(seconds) {
  if (seconds < 0.9995) return `${seconds * 1000 < 10 ? (seconds * 1000).toFixed(1) : Math.round(seconds * 1000)} ms`;
  if (seconds < 90) return `${seconds < 10 ? seconds.toFixed(2) : seconds.toFixed(1)} s`;
  return ago(seconds);
}

export function ago(seconds) {
  const whole = Math.max(0, Math.floor(seconds));
  if (whole < 60) return `${whole} s`;
  if (whole < 3600) return `${Math.floor(whole / 60)} min`;
  if (whole < 86400) return `${Math.floor(whole / 3600)} h ${Math.floor((whole % 3600) / 60)} min`;
  return `${Math.floor(whole / 86400)} d ${Math.floor((whole % 86400) / 3600)} h`;
}

export const clock = (milliseconds) => new Date(milliseconds).toLocaleTimeString([], { hour12: false });

export const list = (numbers) => numbers.join(", ");

export const formatRanks = (ranks) => `${ranks.length === 1 ? "rank" : "ranks"} ${list(ranks)}`;
