// The client for the daemon's routes and its event stream. The key is stored only in this module's memory.

const TIMEOUT_MS = 10000;

let key = "";

export const setKey = (value) => {
  key = value.trim();
};
export const hasKey = () => key !== "";

class ApiError extends Error {
  constructor(status, message = `the daemon responded with ${status}`) {
    super(message);
    this.needsKey = status === 401 || (status === 403 && /key/.test(message));
  }
}

function request(path, { headers = {}, ...options } = {}, token = key) {
  // The path is relative to the page, so that a proxy may add a prefix.
  return fetch(path, {
    headers: token ? { ...headers, Authorization: `Bearer ${token}` } : headers,
    cache: "no-store",
    credentials: "omit",
    signal: AbortSignal.timeout(TIMEOUT_MS),
    ...options,
  });
}

async function readJson(response) {
  const body = await response.json().catch(() => null);
  if (body === null) throw new ApiError(response.status, `${response.status} without a JSON body`);
  return body;
}

export async function get(path, acceptedStatuses = [200]) {
  const response = await request(path);
  const body = await readJson(response);
  if (!acceptedStatuses.includes(response.status)) throw new ApiError(response.status, body.error?.message);
  return body;
}

export const getText = async (path) => (await request(path)).text();

// The daemon requires the JSON content type, which a cross-origin page cannot send. `newKey` is kept if it is accepted.
export async function post(path, payload, newKey = "") {
  const token = newKey.trim() || key;
  const response = await request(path, { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(payload) }, token);
  const body = await readJson(response);
  if (response.status !== 401 && response.status !== 403) key = token;
  if (!response.ok) throw new ApiError(response.status, body.error?.message);
  return body;
}

// Reads server-sent events until the connection closes. Uses fetch, because EventSource cannot send a key.
export async function streamEvents(lastId, onEvent, onOpen, signal) {
  const response = await request(`events?since=${lastId}`, { headers: { Accept: "text/event-stream", "Last-Event-ID": String(lastId) }, signal });
  if (!response.ok || !response.headers.get("content-type")?.startsWith("text/event-stream")) {
    await response.body?.cancel();
    throw new ApiError(response.status, "no event stream");
  }
  onOpen();
  let buffer = "";
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    const blocks = (buffer + value).split(/\r?\n\r?\n/);
    buffer = blocks.pop();
    for (const block of blocks) {
      const lines = block.split(/\r?\n/).filter((line) => line.startsWith("data:"));
      const data = lines.map((line) => line.slice("data:".length).trimStart()).join("\n");
      if (data) onEvent(JSON.parse(data));
    }
  }
}
