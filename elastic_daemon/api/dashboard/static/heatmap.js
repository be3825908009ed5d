// The expert-by-rank heat map, with replica counts in its header. A canvas, as 256 experts on 72 ranks are 18,432 cells.

import { byId, plural, setText } from "./dom.js";

const LEFT = 50;
const FONT = "11px ui-monospace, SFMono-Regular, Menlo, Consolas, monospace";

export class HeatMap {
  constructor() {
    this.canvas = byId("map");
    this.placement = null;
    this.cursor = null; // { expert, index }, where index is into `placement.ranks`, or -1 for the header
    this.canvas.addEventListener("keydown", (event) => this.#onKey(event));
    this.canvas.addEventListener("pointermove", (event) => this.#onPointer(event));
    this.canvas.addEventListener("pointerdown", (event) => this.#onPointer(event));
    this.canvas.addEventListener("pointerleave", () => this.#moveCursor(null));
    this.canvas.addEventListener("blur", () => this.#moveCursor(null));
    new ResizeObserver(() => this.draw()).observe(byId("map-scroll"));
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.draw());
  }

  show(placement) {
    this.placement = placement;
    setText(byId("experts-summary"), summarize(placement));
    this.canvas.setAttribute("aria-label", `Experts by rank. ${summarize(placement)}`);
    if (this.cursor) this.#updateReadout();
    this.draw();
  }

  draw() {
    const { placement, canvas } = this;
    if (!placement) return;
    const { experts, ranks } = placement;
    const width = Math.floor(byId("map-scroll").clientWidth);
    const cell = Math.max(3, Math.min(48, Math.floor((width - LEFT) / experts)));
    const row = ranks.length > 24 ? 9 : ranks.length > 12 ? 14 : 20;
    const head = 20;
    const size = { width: LEFT + cell * experts + 1, height: head + 5 + row * ranks.length + 1 };
    this.geometry = { cell, row, head: head + 5 };
    const ratio = window.devicePixelRatio || 1;
    canvas.style.inlineSize = `${size.width}px`;
    canvas.style.blockSize = `${size.height}px`;
    canvas.width = Math.round(size.width * ratio);
    canvas.height = Math.round(size.height * ratio);
    const colors = palette();
    const ctx = canvas.getContext("2d");
    ctx.scale(ratio, ratio);
    ctx.font = FONT;
    ctx.textBaseline = "middle";
    const gap = cell > 5 ? 1 : 0;
    this.#drawHeader(ctx, colors, cell, head, gap);
    const maxCount = placement.layer === null ? placement.layers : 1;
    ranks.forEach((rank, index) => {
      const top = head + 5 + index * row;
      if (row >= 14 || index % 4 === 0) drawLabel(ctx, colors, String(rank), top + row / 2);
      placement.held[index].forEach((count, expert) => {
        ctx.globalAlpha = count ? 0.25 + 0.75 * (count / maxCount) : 1;
        ctx.fillStyle = count ? colors.held : colors.empty;
        ctx.fillRect(LEFT + expert * cell, top, cell - gap, row - (row > 9 ? 1 : 0));
      });
    });
    ctx.globalAlpha = 1;
    this.#drawCursor(ctx, colors);
  }

  #drawHeader(ctx, colors, cell, head, gap) {
    drawLabel(ctx, colors, "copies", head / 2);
    this.placement.fewest.forEach((count, expert) => {
      const left = LEFT + expert * cell;
      if (count > 1) {
        ctx.fillStyle = colors.quiet;
        if (cell >= 12) {
          ctx.textAlign = "center";
          ctx.fillText(String(count), left + (cell - gap) / 2, head / 2 + 1);
        } else {
          ctx.fillRect(left, head - 5, cell - gap, 4);
        }
        return;
      }
      // An outlined box for one replica, and a filled, crossed box for none, so that color is not needed.
      ctx.strokeStyle = ctx.fillStyle = count ? colors.warn : colors.bad;
      ctx.lineWidth = 1.5;
      if (cell < 12) {
        ctx.fillRect(left, count ? head - 12 : 1, cell - gap, count ? 11 : head - 2);
        return;
      }
      if (count) ctx.strokeRect(left + 1, 1.5, cell - gap - 2, head - 4);
      else ctx.fillRect(left, 1, cell - gap, head - 3);
      ctx.fillStyle = count ? colors.warn : colors.paper;
      ctx.textAlign = "center";
      ctx.fillText(count ? "1" : "×", left + (cell - gap) / 2, head / 2 + 0.5);
    });
    ctx.textAlign = "left";
  }

  #drawCursor(ctx, colors) {
    if (!this.cursor) return;
    const { cell, row, head } = this.geometry;
    const { expert, index } = this.cursor;
    ctx.strokeStyle = colors.text;
    ctx.lineWidth = 2;
    ctx.strokeRect(LEFT + expert * cell - 0.5, index < 0 ? 0.5 : head + index * row - 0.5, Math.max(cell, 4), index < 0 ? 19 : row);
  }

  #onKey(event) {
    if (!this.placement) return;
    const { experts, ranks } = this.placement;
    const steps = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1], Home: [-experts, 0], End: [experts, 0] };
    if (event.key === "Escape") return this.#moveCursor(null);
    if (!steps[event.key]) return;
    event.preventDefault();
    const from = this.cursor ?? { expert: -steps[event.key][0], index: -1 - steps[event.key][1] };
    const clamp = (value, low, high) => Math.min(high, Math.max(low, value));
    const [x, y] = steps[event.key];
    this.#moveCursor({ expert: clamp(from.expert + x, 0, experts - 1), index: clamp(from.index + y, -1, ranks.length - 1) });
  }

  #onPointer(event) {
    if (!this.placement || !this.geometry) return;
    const box = this.canvas.getBoundingClientRect();
    const { cell, row, head } = this.geometry;
    const expert = Math.floor((event.clientX - box.left - LEFT) / cell);
    const y = event.clientY - box.top;
    const index = y < head ? -1 : Math.floor((y - head) / row);
    const inside = expert >= 0 && expert < this.placement.experts && index < this.placement.ranks.length;
    this.#moveCursor(inside ? { expert, index } : null);
  }

  #moveCursor(cursor) {
    if (cursor?.expert === this.cursor?.expert && cursor?.index === this.cursor?.index) return;
    this.cursor = cursor;
    this.#updateReadout();
    this.draw();
  }

  #updateReadout() {
    setText(byId("map-readout"), this.cursor ? describeCell(this.placement, this.cursor) : "");
  }
}

function drawLabel(ctx, colors, text, middle) {
  ctx.fillStyle = colors.quiet;
  ctx.textAlign = "right";
  ctx.fillText(text, LEFT - 6, middle);
  ctx.textAlign = "left";
}

function describeCell(placement, { expert, index }) {
  const fewest = placement.fewest[expert];
  const where = placement.layer === null ? "in the layer with the fewest" : `in layer ${placement.layer}`;
  const replicas = `${plural(fewest, "replica")} ${where}`;
  if (index < 0 || index >= placement.ranks.length) return `Expert ${expert}: ${replicas}`;
  const count = placement.held[index][expert];
  const holds =
    placement.layer === null ? `holds it in ${count} of ${plural(placement.layers, "layer")}` : count ? "holds it" : "does not hold it";
  return `Expert ${expert}, rank ${placement.ranks[index]}: ${holds}; ${replicas}`;
}

function summarize(placement) {
  const { copies, layer, layers, experts } = placement;
  const [missing = 0, single = 0] = copies;
  const total = copies.reduce((sum, count) => sum + count, 0);
  const scope = layer === null ? `${plural(experts, "expert")} in each of ${plural(layers, "layer")}` : `${plural(experts, "expert")} in layer ${layer}`;
  const host = placement.host_copies ? ` Host memory has ${plural(placement.host_copies, "more copy", "more copies")}.` : "";
  if (missing) return `${scope}: ${missing} of ${total} on no rank, ${single} on only one rank.${host}`;
  if (single) return `${scope}: ${single} of ${total} on only one rank, the others on two or more.${host}`;
  const least = copies.findIndex((count) => count > 0);
  return `${scope}: each on at least ${plural(least, "rank")}.${host}`;
}

function palette() {
  const style = getComputedStyle(document.documentElement);
  const color = (name) => style.getPropertyValue(name).trim();
  return { text: color("--text"), quiet: color("--quiet"), held: color("--held"), empty: color("--empty"), warn: color("--warn"), bad: color("--bad"), paper: color("--paper") };
}
