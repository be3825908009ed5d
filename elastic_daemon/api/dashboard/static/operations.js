// Operations: the confirmation dialog that explains their effect, and the status line that follows their progress.

import { byId, el, list, plural, setText } from "./dom.js";
import { get, post } from "./source.js";

export const ACTION_LABELS = { drain: "Drain", exclude: "Exclude", release: "Release" };
const POLL_MS = 250;
const MAX_FAILED_POLLS = 20;

const dialog = byId("confirm");
const keyInput = byId("confirm-key-input");
const submitButton = byId("confirm-yes");

let pending = null; // the operation that the open dialog would start

export function confirmRankAction(action, rank, state) {
  const title = `${ACTION_LABELS[action]} rank ${rank}`;
  openDialog({ title, paragraphs: describeRankAction(action, rank, state), path: `ranks/${rank}/${action}` });
}

export function confirmScale(size, { health }) {
  const title = `Scale to ${plural(size, "rank")}`;
  openDialog({ title, paragraphs: describeScale(size, health), path: "scale_elastic_ep", body: { new_data_parallel_size: size } });
}

function describeRankAction(action, rank, { health, placement }) {
  if (action === "release") return [`Rank ${rank} restarts and joins when it is ready. Serving continues meanwhile.`];
  const inFlight = health.ranks.find((row) => row.rank === rank)?.in_flight ?? 0;
  const soleExperts = placement?.sole[placement.ranks.indexOf(rank)] ?? 0;
  const lossesLeft = health.survivable_losses - 1;
  const paragraphs = [
    action === "drain"
      ? "The rank's requests and experts move to the other ranks while they serve. It then stays out until you release it."
      : `The rank is removed immediately, as if it had crashed. All requests pause briefly, and its ${plural(inFlight, "request")} will be replayed on other ranks. It stays out until you release it.`,
  ];
  if (action === "exclude" && soleExperts) paragraphs.push(`${plural(soleExperts, "expert")} that no other rank holds will be read from the checkpoint.`);
  if (lossesLeft < 0) paragraphs.push("The other ranks cannot hold every expert: the daemon will refuse, or stop serving.");
  else paragraphs.push(`Afterwards the group can survive ${lossesLeft ? plural(lossesLeft, "more loss", "more losses") : "no further loss"}.`);
  return paragraphs;
}

function describeScale(size, health) {
  const { target } = health.data_parallel_size;
  const pause = health.autoscale?.mode === "on" && health.autoscale.enabled ? ["Autoscaling pauses until you run “elastic-daemon autoscale on”."] : [];
  if (size === target) return [`The target is already ${plural(target, "rank")}.${pause.length ? "" : " Nothing will change."}`, ...pause];
  const unhealthy = health.ranks.filter((row) => ["excluded", "parked", "suspect"].includes(row.state)).map((row) => row.rank);
  return [
    size > target
      ? `${plural(size - target, "rank")} will start and join when ready. Serving continues meanwhile.`
      : `${plural(target - size, "rank")} will be removed: ${unhealthy.length ? `first the unhealthy ones (${list(unhealthy)}), then ` : ""}the highest. Their requests move to other ranks, and none is aborted.`,
    "The new target persists across restarts.",
    ...pause,
  ];
}

function openDialog(operation) {
  pending = operation;
  setText(byId("confirm-title"), `${operation.title}?`);
  byId("confirm-text").replaceChildren(...operation.paragraphs.map((text) => el("p", {}, text)));
  setText(submitButton, operation.title);
  setText(byId("confirm-error"), "");
  byId("confirm-key").hidden = true;
  keyInput.value = "";
  dialog.showModal();
  byId("confirm-no").focus();
}

async function submit() {
  if (submitButton.disabled || !pending) return;
  submitButton.disabled = true;
  setText(byId("confirm-error"), "");
  const { path, body, title } = pending;
  try {
    const response = await post(path, { ...body, wait: false }, keyInput.value);
    dialog.close();
    showProgress(title, response);
  } catch (error) {
    setText(byId("confirm-error"), `Refused: ${error.message ?? error}`);
    if (error.needsKey) {
      byId("confirm-key").hidden = false;
      keyInput.value = "";
      keyInput.focus();
    }
  } finally {
    submitButton.disabled = false;
  }
}

async function showProgress(title, response) {
  const line = byId("operation");
  let report = null;
  line.dataset.tone = "quiet";
  setText(line, `${title}: ${response.message}`);
  for (let failures = 0; failures < MAX_FAILED_POLLS && !report?.ended; ) {
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
    try {
      report = await get(`operations/${response.operation_id}`);
      const { state, message, phase, seconds } = report;
      line.dataset.tone = report.ended ? (state === "done" ? "good" : "bad") : "quiet";
      setText(line, report.ended ? `${title}: ${state} after ${seconds.toFixed(1)} s${message ? ` (${message})` : ""}` : `${title}: ${phase}…`);
      failures = 0;
    } catch {
      failures += 1;
    }
  }
}

byId("confirm-no").addEventListener("click", () => dialog.close());
byId("confirm-form").addEventListener("submit", (event) => {
  event.preventDefault();
  submit();
});
dialog.addEventListener("close", () => {
  keyInput.value = "";
  pending = null;
});
