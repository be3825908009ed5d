// Turns a /health response into a summary and a recommended action. Does not touch the DOM.

import { ago, duration, formatRanks, list } from "./dom.js";

export const SILENCE_LIMIT_S = 3;
const SLOW_RECOVERY_S = 10;

// [label, icon, tone]
export const STATUS_STYLES = {
  ok: ["OK", "full", "good"],
  degraded: ["Degraded", "warn", "warn"],
  recovering: ["Recovering", "half", "warn"],
  unavailable: ["Unavailable", "cross", "bad"],
  starting: ["Starting", "dashed", "quiet"],
  stopping: ["Stopping", "dash", "quiet"],
  silent: ["No response", "cross", "bad"],
};

const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);
const sentence = (text) => (text ? (/^https?:/.test(text) ? text : capitalize(text)) + (/[.!?]$/.test(text) ? "" : ".") : "");
const ranksAre = (ranks) => `${capitalize(formatRanks(ranks))} ${ranks.length === 1 ? "is" : "are"}`;
const ranksIn = (health, ...states) => health.ranks.filter((row) => states.includes(row.state)).map((row) => row.rank);
const startingRanks = (health) => ranksIn(health, "starting", "standby", "joining");

// `silence` is the time without a response and `lasted` the time in this status, in seconds. `automation` is null if
// unknown.
export function advise(health, { silence = 0, automation = null, lasted = 0 } = {}) {
  if (silence > SILENCE_LIMIT_S || !health) {
    return {
      status: "silent",
      text: health ? `The daemon has not responded for ${ago(silence)}. The data below is stale.` : "The daemon is not responding.",
      advice: "Run systemctl status elastic-daemon, then check its log.",
    };
  }
  const { status } = health;
  const result = (text, advice) => ({ status, text, advice });
  const daemons = health.gateway?.daemons;
  // With several daemons, or one that the gateway cannot use, the status is not that of the ranks below.
  if (daemons && (daemons.length !== 1 || !health.ranks || !STATUS_STYLES[daemons[0].state])) return result(...adviseGateway(health));
  if (!health.ranks) return result("Without a key, only the status is visible.", "Click Key and enter an API key or the admin key.");
  const { target, active } = health.data_parallel_size;
  const reason = sentence(health.reason);
  switch (status) {
    case "ok":
      return result(`${target === 1 ? "The rank is" : `All ${target} ranks are`} serving. ${reason}`.trim(), adviseOk(health, automation));
    case "degraded":
      return result(`${active} of ${target} ranks are serving, and no request is refused. ${reason}`, adviseDegraded(health, automation));
    case "recovering":
      return result(
        `Requests are held, not failed, while the ranks regroup. ${reason}`,
        lasted > SLOW_RECOVERY_S ? `This recovery has taken ${ago(lasted)}, which is too long. See below what it is waiting for.` : "Wait: this takes about a second.",
      );
    case "unavailable": {
      const starting = startingRanks(health);
      return result(
        `No requests are being served. ${reason}`,
        starting.length ? `${ranksAre(starting)} starting: wait.` : "Release excluded ranks, or free a GPU. Requests are held, then fail with 503.",
      );
    }
    case "starting":
      return result(reason || "Ranks are starting.", "Wait until the ranks have loaded the model.");
    case "stopping":
      return result(`New requests are refused. ${reason}`, "The daemon exits once running requests have finished.");
    default:
      return result(reason, "");
  }
}

function adviseGateway({ status, reason, gateway }) {
  const failing = gateway.daemons.filter((one) => one.state !== "ok" && (one.weight || gateway.held)).map((one) => one.url);
  const text = status === "ok" ? `All daemons with a weight are serving. ${sentence(reason)}`.trim() : sentence(reason);
  if (failing.length) return [text, `Run elastic-daemon status on ${list(failing)}.`];
  return [text, reason || gateway.lost ? "See the events below." : "No action needed."];
}

// Keeps the last fault and an unplanned exit in view after the status is "ok" again.
export function describeIncidents(health, now) {
  const since = (time) => `${ago((now - Date.parse(time)) / 1000)} ago`;
  const of = ({ daemon }) => (daemon ? ` of ${daemon}` : "");
  const { last_fault: fault, last_exit: exit, gateway } = health ?? {};
  return [
    fault && `Last fault${of(fault)}: ${since(fault.ended)}, clients waited up to ${duration(fault.longest_wait_s)}: ${fault.cause}.`,
    exit && exit.code !== 0 && `Last exit${of(exit)}: ${since(exit.time)}: ${exit.reason}.`,
    gateway?.last_hold && `The gateway last held requests ${since(gateway.last_hold.ended)}, for ${duration(gateway.last_hold.seconds)}.`,
  ].filter(Boolean).join(" ");
}

function adviseOk(health, automation) {
  if (automation === false) return "Automation is off, so a lost rank would not be restarted. Turn it on after the maintenance.";
  if (health.expert_safety === -1) return "An expert is no longer in memory. The next recovery reads it from the checkpoint.";
  if (health.survivable_losses === 0) return "The next rank loss stops the service. Add a rank if you can.";
  return health.reason ? "Not urgent, but investigate the reason." : "No action needed.";
}

// The regular expressions match texts from controller/capacity.py and controller/deadlines.py.
function adviseDegraded(health, automation) {
  const [starting, excluded, draining] = [startingRanks(health), ranksIn(health, "excluded"), ranksIn(health, "draining")];
  const parts = [];
  if (automation === false) parts.push("Automation is off: no rank is restarted until it is turned on.");
  if (draining.length) parts.push(`${ranksAre(draining)} being drained: wait.`);
  if (starting.length) {
    parts.push(`${ranksAre(starting)} rejoining: no action needed.`);
  } else if (excluded.length) {
    if (/waits for a usable GPU/.test(health.reason)) parts.push("No usable GPU is left: replace one, or release one from quarantine.");
    else if (/restarting ranks|probation of a GPU/.test(health.doing)) parts.push(`${capitalize(formatRanks(excluded))} will restart automatically: no action needed.`);
    else if (automation !== false) parts.push(`Release ${formatRanks(excluded)} to restart ${excluded.length === 1 ? "it" : "them"}, or scale to ${health.data_parallel_size.active}.`);
  }
  if (health.survivable_losses === 0) parts.push("The next rank loss stops the service.");
  return parts.join(" ");
}
