// The row of key figures. Request counts, token counts and client gaps are totals that survive a crash.

import { duration, el, keyed, plural, setText } from "./dom.js";

const COMPACT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

// Formats the upper bound of the histogram bucket that contains the 99th percentile.
function formatP99({ buckets, count }) {
  const covering = Object.keys(buckets).filter((bound) => buckets[bound] >= 0.99 * count);
  const bound = Math.min(...covering.map((le) => (le === "+Inf" ? Infinity : Number(le))));
  return bound === Infinity ? "very long" : `≤ ${duration(bound)}`;
}

function autoscaleRows({ mode, enabled, reason, demand_ranks: demand, ...state }) {
  return [
    ["Autoscaling", enabled ? mode : "paused", enabled ? "" : "warn", reason],
    ["Demand", demand === null ? "—" : demand.toFixed(1), demand > state.max_ranks ? "warn" : "", "ranks that the load needs"],
    ["Size", String(state.ranks), "", `ranks, from ${state.min_ranks} to ${state.max_ranks}`],
    ["Recommended", String(state.recommended_ranks), "", state.recommended_hosts ? `ranks, with ${plural(state.recommended_hosts, "worker node")}` : "ranks"],
    ["GPU-hours saved", state.gpu_hours_saved.toFixed(2), "", `compared with ${plural(state.max_ranks, "rank")}`],
  ];
}

function loadRows(load) {
  const show = (value, format) => (value === null || value === undefined ? "—" : format(value));
  const window = load ? "in the last 30 s" : "needs vLLM's metrics";
  return [
    ["Throughput", show(load?.outputRate, COMPACT.format), "", `output tokens/s, ${window}`],
    ["Prefill", show(load?.promptRate, COMPACT.format), "", "prompt tokens/s"],
    ["TTFT", show(load?.ttft, duration), "", `mean, ${window}`],
    ["KV cache", show(load?.cacheUsage, (share) => `${(100 * share).toFixed(share < 0.1 ? 1 : 0)}%`), load?.cacheUsage > 0.9 ? "warn" : "", "used on the fullest rank"],
    ["Waiting", show(load?.waiting, String), "", "requests"],
  ];
}

// `totals` is null until it has been fetched.
export function showFigures(parent, { health, recoveries, totals, load }) {
  const { target, active } = health.data_parallel_size;
  const report = recoveries.filter((row) => row.kind !== "start").at(-1);
  const total = (...names) => (totals ? String(names.reduce((sum, name) => sum + totals.requests[name], 0)) : "—");
  const tokens = (how) => (totals?.tokens ? COMPACT.format(totals.tokens[how]) : "—");
  const gaps = totals?.client_gap;
  const safety = health.expert_safety;
  // [name, value, tone, note]
  const rows = [
    ["Ranks serving", `${active} / ${target}`, active < target ? "warn" : "", "of the target"],
    ["Survivable losses", health.survivable_losses < 0 ? "too few" : String(health.survivable_losses), health.survivable_losses < 1 ? "warn" : "", safety === null ? "ranks" : safety < 0 ? "ranks; an expert is only on disk" : `ranks; ${safety} without a disk read`],
    ["In flight", String(health.in_flight), "", "requests, including held ones"],
    ["Kept", total("kept"), "", "requests in total"],
    ["Replayed", total("replayed", "restarted"), "", "requests of lost ranks"],
    ["Lost", total("lost"), totals?.requests.lost ? "bad" : "", "requests in total"],
    ["Last pause", report ? duration(report.longest_wait_s) : "none yet", "", report ? `${report.kind}, until all requests resumed` : "no recovery so far"],
    ["Client gap", gaps?.count ? formatP99(gaps) : "—", "", gaps?.count ? `p99 of ${plural(gaps.count, "token gap")}` : "none measured yet"],
    ["Restored", tokens("restored"), "", "tokens, from the KV pool"],
    ["Recomputed", tokens("recomputed"), "", "tokens of moved requests"],
    ...loadRows(load),
    ...(health.autoscale ? autoscaleRows(health.autoscale) : []),
  ];
  keyed(
    parent,
    rows,
    ([name]) => name,
    ([name]) => el("div", {}, el("dt", {}, name), el("dd", { class: "figure" }), el("dd", { class: "note" })),
    (node, [, value, tone, note]) => {
      node.dataset.tone = tone;
      setText(node.querySelector(".figure"), value);
      setText(node.querySelector(".note"), note);
    },
  );
}
