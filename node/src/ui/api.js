// Client for the node's HTTP API: authenticated requests, JSON Lines streams, and response types.

/**
 * @typedef {{ id: string, job: string, name: string, state: string, tasks: number, done: number, failed: number, cancelled: number,
 *   submitted: string, submitter: string, labels: Record<string, string>, priority: number }} Job
 * @typedef {{ name: string, array: boolean, tasks: number, done: number, failed: number, cancelled: number, outputs: string[],
 *   needs: number[], first_index?: number, workspace?: { delivery?: string } }} Stage
 * @typedef {{ node: string, name: string, reason: string, stages?: string[], requested: boolean }} ExcludedNode
 * @typedef {Job & { description: string, stages: Stage[], excluded_nodes: ExcludedNode[], size_bytes?: number, max_parallel?: number,
 *   next_generation?: string }} JobDetail
 * @typedef {{ run: Job, items: Job[] }} RunParts
 * @typedef {{ acknowledged: boolean, has_replica: boolean, input_bytes: number, replicated_bytes: number, missing_bytes: number,
 *   inputs_released: boolean, results_released: boolean }} JobData
 * @typedef {{ capacity_bytes: number, used_bytes: number, available_bytes: number }} DiskSpace
 * @typedef {{ id: string, name: string, state: string, slots: number, slots_free: number, speed?: number, version: string, address: string,
 *   last_seen_ago_ms: number, memory_bytes: number, disk?: DiskSpace, arch: string, labels: string[],
 *   command_limitation?: { runs: string, reason: string, remedy: string, is_intended: boolean },
 *   role?: string, pause?: { reason: string, description: string } }} Member
 * @typedef {{ job: string, stage: number, first: number, last: number, tasks: number, failed: number, ago_ms: number,
 *   duration_ms?: number, busy_ms: number }} Run
 * @typedef {{ text?: string, hex?: string, blob?: { hash: string, len_bytes: number } }} Bytes
 * @typedef {{ stage: number, first: number, count: number, state: string | null, status: string, truncation?: string, pack_list?: string, attempts: number,
 *   failed_on: string | null, stdout: Bytes, stderr: Bytes, outputs: { path: string, hash: string, len_bytes: number }[],
 *   holders: string[], released?: string[], disputed: boolean, producer?: string, usage?: { run_ms: number, cpu_ms: number, memory_bytes: number } }} TaskRun
 * @typedef {{ text: string, cause: string, stage?: string, first?: string, first_position?: number, tasks?: number }} Reason
 * @typedef {{ state: string, reasons: Reason[], hint: string, placement_note?: string, excluded_nodes?: ExcludedNode[], part?: string }} Explanation
 */

// `localhost` has two addresses, and another program may listen on the one that the node does not use.
if (location.hostname === 'localhost') {
  location.hostname = '127.0.0.1';
  await new Promise(() => {});
}

/** An error response from the node. `status` is 0 if the node did not respond. */
export class ApiError extends Error {
  /** @param {number} status @param {string} message @param {string} [hint] @param {{ message: string, line?: number, column?: number }[]} [diagnostics] */
  constructor(status, message, hint = '', diagnostics = []) {
    super(message);
    this.status = status;
    this.hint = hint;
    this.diagnostics = diagnostics;
  }
}

/** Moves the token out of the URL, so that it does not end up in bookmarks or the browser history. */
export async function takeTokenFromUrl() {
  const token = /^#token=([^&]+)/.exec(location.hash)?.[1];
  if (!token) return;
  history.replaceState(null, '', `${location.pathname}#/`);
  await setToken(decodeURIComponent(token));
}

/** Stores a token for this tab, first exchanging a one-time token for a session token. @param {string} token */
export async function setToken(token) {
  if (token.startsWith('swarm_once_')) {
    const authorization = `Bearer ${token}`;
    token = (await post('/v1/tokens/exchange', { headers: { authorization } }).catch((error) => {
      throw error.status === 401 ? new ApiError(401, 'This link has already been used or has expired', 'run `swarm ui` to get a new link') : error;
    })).token;
  }
  sessionStorage.setItem('token', token);
}

/**
 * @param {string} path @param {RequestInit} [options]
 * @returns {Promise<Response>}
 */
export async function request(path, options = {}) {
  const headers = new Headers(options.headers);
  const token = sessionStorage.getItem('token');
  if (token && !headers.has('authorization')) headers.set('authorization', `Bearer ${token}`);
  await verifyNodeKnowsToken(headers.get('authorization')?.replace('Bearer ', ''));
  const response = await fetch(path, { ...options, headers }).catch((error) => {
    throw error.name === 'AbortError' ? error : new ApiError(0, 'the node is not responding');
  });
  if (response.ok) return response;
  const problem = await response.json().catch(() => ({}));
  throw new ApiError(response.status, problem.detail ?? `the node responded with status ${response.status}`, problem.hint, problem.errors);
}

/**
 * Verifies by challenge-response that the server knows the token before it is sent: after the node stops, another user's process
 * may bind its port. That process could relay the challenge, so the proof is bound to the address. Browsers offer no hash function
 * to remote pages served without TLS, but there the token can be read in transit anyway.
 * @param {string} [token]
 */
export async function verifyNodeKnowsToken(token) {
  if (!token || location.protocol !== 'http:' || !crypto.subtle) return;
  const secret = await sha256(token);
  const nonce = randomHex();
  const response = await fetch(`/proof/${secret.slice(0, 32)}/${nonce}`).catch(() => {
    throw new ApiError(0, 'the node is not responding');
  });
  if (await response.text() !== await sha256(`${secret.slice(32)} ${nonce} ${location.host}`)) {
    throw new ApiError(401, 'The server does not know this page’s token: either the token is no longer valid, or another process has taken the node’s port');
  }
}

/** The SHA-256 hash in hexadecimal. @param {string} text */
async function sha256(text) {
  return toHex(new Uint8Array(await crypto.subtle.digest('SHA-256', new TextEncoder().encode(text))));
}

/** 128 random bits. Browsers offer `crypto.randomUUID` only on localhost and with TLS. */
export const randomHex = () => toHex(crypto.getRandomValues(new Uint8Array(16)));

/** @param {Uint8Array} bytes */
const toHex = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, '0')).join('');

/** @param {string} path @param {AbortSignal} [signal] @returns {Promise<any>} */
export const get = async (path, signal) => (await request(path, { signal })).json();

/** @param {string} path @param {RequestInit} [options] @returns {Promise<any>} */
export async function post(path, options) {
  const text = await (await request(path, { method: 'POST', ...options })).text();
  return text ? JSON.parse(text) : null;
}

/** Builds a URL query string, omitting empty values. @param {Record<string, any>} parts */
export function query(parts) {
  const present = Object.entries(parts).filter(([, value]) => value != null && value !== '');
  return present.length ? `?${new URLSearchParams(present.map(([name, value]) => [name, String(value)]))}` : '';
}

/**
 * Yields the values of a JSON Lines stream as they arrive. Ending the iteration cancels the request.
 * @param {string} path @param {AbortSignal} signal
 */
export async function* streamJsonLines(path, signal) {
  const response = await request(path, { signal });
  const reader = /** @type {ReadableStream<Uint8Array>} */ (response.body).getReader();
  const decoder = new TextDecoder();
  let rest = '';
  try {
    for (;;) {
      const { done, value } = await reader.read();
      if (done) return;
      const parts = (rest + decoder.decode(value, { stream: true })).split('\n');
      rest = parts.pop() ?? '';
      for (const line of parts) if (line) yield JSON.parse(line);
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}

/**
 * Fetches at most `limit` task records of a stage.
 * @param {string} job @param {Record<string, any>} filter @param {number} limit @param {AbortSignal} [signal]
 * @returns {Promise<TaskRun[]>}
 */
export async function fetchTasks(job, filter, limit, signal) {
  const found = [];
  const stop = new AbortController();
  signal?.addEventListener('abort', () => stop.abort());
  for await (const line of streamJsonLines(`/v1/jobs/${job}/tasks${query(filter)}`, stop.signal)) {
    if (line.code) throw new ApiError(500, line.detail ?? line.message, line.hint);
    found.push(line);
    if (found.length === limit) break;
  }
  return found;
}

/** Fetches a blob from the nodes that store it. @param {string} hash @param {string[]} from @param {number} [offset] */
export const fetchBlob = (hash, from, offset = 0) => request(`/v1/blobs/${hash}${query({ from: from.join(','), offset: offset || null })}`);

const TAIL_BYTES = 128 * 1024;
const BINARY_NOTICE = '(binary data, which you can download)';

/** Reads the tail of a task's captured output. @param {Bytes} bytes @param {TaskRun} run @returns {Promise<string>} */
export async function readOutputTail(bytes, { holders, released }) {
  if (bytes.text != null) return bytes.text;
  if (bytes.hex != null) return BINARY_NOTICE;
  if (!bytes.blob) return '';
  if (released?.includes(bytes.blob.hash)) return '(released to free disk space)';
  const skipped = Math.max(0, bytes.blob.len_bytes - TAIL_BYTES);
  const text = await (await fetchBlob(bytes.blob.hash, holders, skipped)).text();
  if (text.includes('\0')) return BINARY_NOTICE;
  return skipped ? `… ${skipped} earlier bytes omitted …\n${text.slice(text.indexOf('\n') + 1)}` : text;
}
