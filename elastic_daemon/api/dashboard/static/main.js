// The entry point: polls the daemon, follows its event stream and renders the page. Each event triggers a refresh. The
// page also polls every second, or every five while the stream is connected and the status is "ok".

import { SILENCE_LIMIT_S, STATUS_STYLES, advise, describeIncidents } from "./advice.js";
import { ago, byId, clock, el, keyed, list, setIcon, setText } from "./dom.js";
import { showFigures } from "./figures.js";
import { HeatMap } from "./heatmap.js";
import { LOAD_PATH, measureLoad } from "./load.js";
import { confirmRankAction, confirmScale } from "./operations.js";
import { get, getText, hasKey, setKey, streamEvents } from "./source.js";
import { showTiles } from "./tiles.js";
import { drawStrip, showRecoveries } from "./timeline.js";

const POLL_MS = 1000;
const IDLE_POLL_MS = 5000;
const GROUP_POLL_MS = 10000;
const LOAD_POLL_MS = 900;
const DEBOUNCE_MS = 60;
const RECONNECT_MS = 2000;
const MAX_EVENTS = 60;

// Events after which the placement, the recoveries or the automation setting may have changed.
const GROUP_EVENTS = new Set(["regrouping", "recovery_done", "experts_spread", "experts_stored", "rank_left", "rank_excluded", "automation_switched"]);

const state = {
  health: null,
  placement: null, // of all layers
  recoveries: [],
  events: [],
  automation: null,
  totals: null,
  load: null,
  lastResponseAt: 0, // of /health or the event stream
  pendingSince: 0, // when the oldest unanswered /health request was sent, or 0
  statusSince: Date.now(),
  streaming: false,
  needsKey: false,
};
const heatMap = new HeatMap();
let layer = null; // null shows all layers
let streamAbort = null;
let timer = 0;
let groupStale = true;
let nextGroupPollAt = 0;
let nextLoadPollAt = 0;
let refreshing = false;
let refreshAgain = false;

// Fetching

async function tryGet(path) {
  if (state.needsKey) return null;
  try {
    return await get(path);
  } catch (error) {
    if (error.needsKey) state.needsKey = true;
    return null;
  }
}

async function refreshHealth() {
  state.pendingSince ||= Date.now();
  const health = await get("health", [200, 503]);
  state.pendingSince = 0;
  if (health.gateway?.shown !== state.health?.gateway?.shown) {
    Object.assign(state, { placement: null, recoveries: [], totals: null }); // they were another daemon's
    groupStale = true;
  }
  if (health.status !== state.health?.status) state.statusSince = Date.now();
  state.health = health;
  state.lastResponseAt = Date.now();
  state.needsKey = !health.ranks && !health.gateway;
}

async function refreshGroup() {
  const [placement, recoveries, automation] = await Promise.all(["placement", "recoveries", "automation"].map(tryGet));
  if (recoveries) state.recoveries = recoveries;
  if (automation) state.automation = automation.enabled;
  if (placement) {
    state.placement = placement;
    byId("layer").max = String(placement.layers - 1);
    if (layer !== null && layer >= placement.layers) layer = null;
    await refreshHeatMap();
  }
}

async function refreshHeatMap() {
  const requested = layer;
  const placement = layer === null ? state.placement : await tryGet(`placement?layer=${layer}`);
  if (placement && requested === layer) heatMap.show(placement);
}

async function refreshEvents() {
  const events = await tryGet(`events?last=${MAX_EVENTS}`);
  if (!events) return;
  const last = state.events.at(-1);
  // The list comes from another log, as after a restart, or continues after a gap.
  if (last && !events.some((event) => event.id === last.id)) {
    state.events = [];
    groupStale = true;
  }
  for (const event of events) if (addEvent(event) && last && GROUP_EVENTS.has(event.event)) groupStale = true;
}

async function refreshTotals() {
  const before = state.totals;
  state.totals = (await tryGet("totals")) ?? state.totals;
  if (before && JSON.stringify(before.tokens) !== JSON.stringify(state.totals.tokens)) groupStale = true;
}

async function refreshLoad() {
  if (state.needsKey || Date.now() < nextLoadPollAt) return;
  nextLoadPollAt = Date.now() + LOAD_POLL_MS;
  state.load = await getText(LOAD_PATH).then(measureLoad, () => null);
}

const lastEventId = () => state.events.at(-1)?.id ?? 0;

// Returns whether the event is new.
function addEvent(event) {
  if (event.id <= lastEventId()) return false;
  state.events = [...state.events, event].slice(-MAX_EVENTS);
  return true;
}

// Scheduling

function scheduleRefresh(delay) {
  clearTimeout(timer);
  timer = setTimeout(refresh, delay);
}

async function refresh() {
  refreshAgain = refreshing;
  if (refreshing) return;
  refreshing = true;
  try {
    const isFirst = !state.health;
    const withGroup = groupStale || Date.now() > nextGroupPollAt;
    groupStale = false;
    if (withGroup) nextGroupPollAt = Date.now() + GROUP_POLL_MS;
    await refreshHealth();
    if (isFirst) render();
    await Promise.all([refreshTotals(), refreshLoad(), withGroup ? refreshGroup() : null, state.streaming ? null : refreshEvents()]);
  } catch {
    groupStale = true; // `render` shows how long the daemon has been silent
  }
  refreshing = false;
  render();
  if (state.placement && !performance.getEntriesByName("usable").length) performance.mark("usable");
  // In any status but "ok", `doing` has a countdown that would look stuck with slow polling.
  const isIdle = state.streaming && !state.pendingSince && state.health?.status === "ok" && state.load?.outputRate !== null;
  if (refreshAgain) scheduleRefresh(DEBOUNCE_MS);
  else if (!document.hidden) scheduleRefresh(isIdle ? IDLE_POLL_MS : POLL_MS);
}

function onStreamEvent(event, since) {
  state.lastResponseAt = Date.now();
  if (event.id <= since && since <= lastEventId()) state.events = []; // another log, with lower ids
  if (!addEvent(event)) return;
  if (GROUP_EVENTS.has(event.event)) groupStale = true;
  scheduleRefresh(DEBOUNCE_MS);
}

function setStreaming(streaming) {
  state.streaming = streaming;
  scheduleRefresh(0);
}

async function followEvents() {
  for (;;) {
    streamAbort = new AbortController();
    if (!state.needsKey && state.health && !document.hidden) {
      try {
        await refreshEvents();
        const since = lastEventId();
        await streamEvents(since, (event) => onStreamEvent(event, since), () => setStreaming(true), streamAbort.signal);
      } catch {
        // poll until the stream reconnects
      }
      setStreaming(false);
    }
    await new Promise((resolve) => setTimeout(resolve, state.health ? RECONNECT_MS : 100));
  }
}

document.addEventListener("visibilitychange", () => {
  if (document.hidden) return streamAbort?.abort();
  groupStale = true;
  scheduleRefresh(0);
});

// Rendering

function render() {
  const { health } = state;
  // Silence counts only while a request is pending, or slow polling would look like an outage.
  const silence = state.pendingSince ? (Date.now() - Math.max(state.pendingSince, state.lastResponseAt)) / 1000 : 0;
  const { status, text, advice } = advise(health, { silence, automation: state.automation, lasted: (Date.now() - state.statusSince) / 1000 });
  const [label, icon, tone] = STATUS_STYLES[status] ?? [status, "dashed", "quiet"];
  Object.assign(byId("state").dataset, { tone, status });
  document.body.classList.toggle("stale", silence > SILENCE_LIMIT_S);
  setIcon(byId("state-icon"), icon);
  setText(byId("state-word"), label);
  setText(byId("state-text"), text);
  setText(byId("state-advice"), advice);
  setText(byId("doing"), health?.doing && status !== "silent" && !(health.gateway?.daemons.length > 1) ? `Now: ${health.doing}` : "");
  const [linkText, linkIcon] = describeConnection(silence);
  setText(byId("link-text"), linkText);
  setIcon(byId("link-icon"), linkIcon);
  document.title = `${label}${health?.model ? ` · ${health.model}` : ""} · elastic-daemon`;
  byId("key-button").dataset.set = String(hasKey());
  setText(byId("key-button"), hasKey() ? "Key ✓" : "Key");
  setText(byId("incidents"), describeIncidents(health, Date.now()));
  showFleet(health?.gateway);
  keyed(byId("events"), [...state.events].reverse(), (event) => `${event.id}-${event.time}`, createEventRow);
  if (!health?.ranks) return;
  setText(byId("model"), `${health.version}, ${health.model}, epoch ${health.epoch}`);
  showFigures(byId("figures"), state);
  showTiles(byId("tiles"), health, state.placement, (action, rank) => confirmRankAction(action, rank, state));
  const size = byId("scale-size");
  if (document.activeElement !== size && !size.dataset.edited) size.value = String(health.data_parallel_size.target);
  showRecoveries(state.recoveries);
  drawStrip(state.recoveries, Date.now());
}

function showFleet(gateway) {
  byId("fleet").hidden = !gateway;
  for (const part of document.querySelectorAll("[data-daemon]")) part.hidden = gateway?.shown === null;
  if (!gateway) return;
  byId("experts-title").closest("section").hidden ||= !state.placement;
  setText(byId("fleet-requests"), `Requests: ${gateway.held} held now; ${gateway.moved} moved and ${gateway.lost} lost so far.`);
  setText(byId("fleet-shown"), gateway.shown ? `The figures, ranks, experts and recoveries below are those of ${gateway.shown}.` : "");
  keyed(byId("daemons"), gateway.daemons, JSON.stringify, ({ url, state: word, weight, in_flight: requests, reason }) =>
    el("li", {}, el("strong", {}, word), el("span", { class: "what mono" }, url), el("span", { class: "fields" }, [`weight ${weight}`, `${requests} in flight`, reason].filter(Boolean).join(" · "))),
  );
}

function describeConnection(silence) {
  if (silence > SILENCE_LIMIT_S) return [`no response for ${ago(silence)}`, "cross"];
  if (state.streaming) return ["live", "full"];
  return state.lastResponseAt ? ["polling", "half"] : ["connecting", "dashed"];
}

function formatValue(value) {
  if (Array.isArray(value)) return list(value.map(formatValue));
  return value !== null && typeof value === "object" ? Object.entries(value).map(formatField).join(" ") : String(value);
}

const formatField = ([name, value]) => `${name} ${formatValue(value)}`;

function createEventRow({ id, time, event, ...fields }) {
  const nonEmpty = Object.entries(fields).filter(([, value]) => value !== null && value !== "");
  return el(
    "li",
    {},
    el("time", { datetime: new Date(time * 1000).toISOString() }, clock(time * 1000)),
    el("span", { class: "what mono" }, event),
    el("span", { class: "fields" }, nonEmpty.map(formatField).join(" · ")),
  );
}

// Controls

byId("scale-size").addEventListener("input", (event) => { event.target.dataset.edited = "yes"; });
byId("scale-size").addEventListener("keydown", (event) => { if (event.key === "Enter") byId("scale-button").click(); });
byId("scale-button").addEventListener("click", () => {
  const size = byId("scale-size");
  if (!state.health?.ranks || !size.reportValidity() || size.value === "") return;
  confirmScale(Number(size.value), state);
  delete size.dataset.edited;
});

byId("layer").addEventListener("input", (event) => {
  const value = Number(event.target.value);
  layer = value < 0 ? null : value;
  setText(byId("layer-text"), layer === null ? "all" : String(layer));
  event.target.setAttribute("aria-valuetext", layer === null ? "all layers" : `layer ${layer}`);
  refreshHeatMap();
});

const keyDialog = byId("keys");
byId("key-button").addEventListener("click", () => { byId("keys-input").value = ""; keyDialog.showModal(); byId("keys-input").focus(); });
byId("keys-no").addEventListener("click", () => keyDialog.close());
byId("keys-form").addEventListener("submit", (event) => {
  event.preventDefault();
  setKey(byId("keys-input").value);
  byId("keys-input").value = "";
  keyDialog.close();
  state.needsKey = false;
  groupStale = true;
  streamAbort?.abort();
  scheduleRefresh(0);
});

new ResizeObserver(() => drawStrip(state.recoveries, Date.now())).observe(byId("strip"));

refresh();
followEvents();
setInterval(() => document.hidden || render(), 1000); // keeps ages current without new data
