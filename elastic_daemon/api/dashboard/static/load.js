// Throughput, TTFT and KV cache usage, from vLLM's metrics. Rates are over the samples of the last half minute.

const WINDOW_MS = 30000;
const SAMPLE = /^vllm:(\w+)\{.*\} (\S+)$/gm;

const NAMES = ["generation_tokens_total", "prompt_tokens_total", "time_to_first_token_seconds_sum", "time_to_first_token_seconds_count", "kv_cache_usage_perc", "num_requests_waiting"];

// All metrics of a large group take megabytes. Without `of`, a gateway would return its own.
export const LOAD_PATH = `metrics?of=daemon&${new URLSearchParams(NAMES.map((name) => ["name[]", `vllm:${name}`]))}`;

let samples = [];

function parse(text) {
  const sums = { at: performance.now(), busiestCache: null };
  for (const [, name, value] of text.matchAll(SAMPLE)) {
    sums[name] = (sums[name] ?? 0) + Number(value);
    if (name === "kv_cache_usage_perc") sums.busiestCache = Math.max(sums.busiestCache ?? 0, Number(value));
  }
  return sums;
}

// Returns null without vLLM's metrics, and null for each figure that needs another sample or a request.
export function measureLoad(metricsText) {
  const last = parse(metricsText);
  if (last.generation_tokens_total === undefined) return null;
  const isRestart = last.generation_tokens_total < (samples.at(-1)?.generation_tokens_total ?? 0);
  samples = [...(isRestart ? [] : samples.filter((sample) => last.at - sample.at <= WINDOW_MS)), last];
  const increase = (name) => last[name] - samples[0][name];
  const rate = (name) => (samples.length > 1 ? (1000 * increase(name)) / increase("at") : null);
  const firstTokens = increase("time_to_first_token_seconds_count");
  return {
    outputRate: rate("generation_tokens_total"),
    promptRate: rate("prompt_tokens_total"),
    ttft: firstTokens > 0 ? increase("time_to_first_token_seconds_sum") / firstTokens : null,
    cacheUsage: last.busiestCache,
    waiting: last.num_requests_waiting ?? 0,
  };
}
