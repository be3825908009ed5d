// One tile per rank.

import { ago, el, icon, keyed, plural, setIcon, setText } from "./dom.js";
import { ACTION_LABELS } from "./operations.js";

// [icon, tone]
const STATES = {
  active: ["full", "good"],
  suspect: ["warn", "warn"],
  draining: ["half", "warn"],
  joining: ["plus", "quiet"],
  standby: ["ring", "quiet"],
  starting: ["dashed", "quiet"],
  parked: ["ring", "warn"],
  excluded: ["cross", "bad"],
  retired: ["dash", "quiet"],
};

const ACTIONS = {
  active: ["drain", "exclude"],
  suspect: ["drain", "exclude"],
  draining: ["exclude"],
  parked: ["release", "exclude"],
  excluded: ["release"],
};

const MAX_LARGE_TILES = 16;

// A prefix, which `elastic-daemon release` accepts.
const shortGpu = (gpu) => (gpu ? gpu.slice(0, 12) : "—");

// `placement` covers all layers, or is null. A button click calls `onAction(action, rank)`.
export function showTiles(parent, health, placement, onAction) {
  const rows = health.ranks ?? [];
  parent.classList.toggle("dense", rows.length > MAX_LARGE_TILES);
  const maxInFlight = Math.max(1, ...rows.map((row) => row.in_flight));
  const indexByRank = new Map((placement?.ranks ?? []).map((rank, index) => [rank, index]));
  keyed(
    parent,
    rows,
    (row) => row.rank,
    (row) => createTile(row.rank, onAction),
    (tile, row) => updateTile(tile, row, maxInFlight, placement, indexByRank.get(row.rank)),
  );
}

function createTile(rank, onAction) {
  const tile = el(
    "li",
    { class: "tile", "aria-labelledby": `rank-${rank}` },
    el(
      "h3",
      { id: `rank-${rank}` },
      el("span", { class: "name" }, `Rank ${rank}`),
      el("span", { class: "is" }, icon("dashed"), " ", el("span", { class: "state-name" })),
    ),
    el("p", { class: "why" }),
    el(
      "dl",
      {},
      el("div", { class: "load-row" }, el("dt", {}, "Requests"), el("dd", { class: "load" }, el("span", { class: "count" }), el("span", { class: "bar", "aria-hidden": "true" }, el("i")))),
      el("div", {}, el("dt", {}, "Experts"), el("dd", { class: "experts" })),
      el("div", { class: "gpu-row" }, el("dt", {}, "GPU"), el("dd", { class: "gpu mono" })),
      el("div", {}, el("dt", {}, "Process"), el("dd", { class: "pid mono" })),
    ),
    el("div", { class: "actions" }),
  );
  tile.addEventListener("click", (event) => {
    const button = event.target.closest("button[data-action]");
    if (button) onAction(button.dataset.action, rank);
  });
  return tile;
}

function updateTile(tile, row, maxInFlight, placement, index) {
  const [shape, tone] = STATES[row.state] ?? ["dashed", "quiet"];
  const find = (selector) => tile.querySelector(selector);
  tile.dataset.tone = tone;
  tile.dataset.state = row.state;
  setIcon(find(".is use"), shape);
  setText(find(".state-name"), row.state);
  const reason = find(".why");
  setText(reason, row.reason ?? "");
  reason.hidden = !row.reason;
  setText(find(".count"), String(row.in_flight));
  find(".bar i").style.inlineSize = `${(100 * row.in_flight) / maxInFlight}%`;
  setText(find(".experts"), describeExperts(placement, index));
  find(".experts").classList.toggle("alone", Boolean(placement && index !== undefined && placement.sole[index]));
  const gpu = find(".gpu");
  const gpus = [...new Set(row.gpus ?? [])];
  setText(gpu, gpus.length > 1 ? `${shortGpu(gpus[0])} +${gpus.length - 1}` : shortGpu(row.gpu));
  gpu.title = gpus.length > 1 ? gpus.join("\n") : (row.gpu ?? "");
  find(".gpu-row").hidden = !row.gpu; // saves space in a small tile
  const since = Math.max(0, (Date.now() - Date.parse(row.since)) / 1000);
  setText(find(".pid"), `${row.pids.length ? row.pids.join(", ") : "none"} · ${ago(since)}`);
  find(".pid").title = `in this state since ${row.since}`;
  keyed(find(".actions"), ACTIONS[row.state] ?? [], String, (action) => createButton(action, row.rank));
}

function describeExperts(placement, index) {
  if (!placement || index === undefined) return "—";
  const held = placement.held[index].reduce((sum, count) => sum + count, 0);
  const text = `${held} in ${plural(placement.layers, "layer")}`;
  return placement.sole[index] ? `${text}, ${placement.sole[index]} on no other rank` : text;
}

function createButton(action, rank) {
  const label = ACTION_LABELS[action];
  return el("button", { type: "button", "data-action": action, "aria-haspopup": "dialog", "aria-label": `${label} rank ${rank}` }, `${label}…`);
}
