// The dashboard's cached view of the swarm. An event stream signals changes, which trigger a refresh.

import { ApiError, get, streamJsonLines } from './api.js';
import { RunHistory } from './timeline.js';

/** The time span of the swarm-wide timeline. */
export const WINDOW_MS = 120_000;
/** Events within this interval are coalesced into one refresh. */
const REFRESH_THROTTLE_MS = 700;
/** The refresh interval without events, which is needed because not every node learns of every task. */
const IDLE_REFRESH_MS = 1500;
/** A refresh queries every node, so the interval is at least this long per node. */
const REFRESH_PER_NODE_MS = 12;
/** The delay before a node that missed one query is queried again. */
const RECHECK_MS = 400;
/** Events older than this are not applied to the current state. */
const RECENT_MS = 5000;
const EVENTS_MAX = 300;
/** The number of jobs that each refresh requests. */
export const NEWEST_JOBS_MAX = 200;
/** The refresh interval for older running or failed jobs, which the node can only find by scanning all jobs. */
const SLOW_REFRESH_MS = 15_000;
/** Added to `SLOW_REFRESH_MS` per known job. A tenth of it throttles requests for the newest jobs. */
const SLOW_REFRESH_PER_JOB_MS = 4;
/** Added to the time resolution of runs per node, since each node gets fewer pixels in a large swarm. */
const RESOLUTION_PER_NODE_MS = 25;

/** @typedef {{ seq: number, at: string, kind: string, job?: string, name?: string, node?: string, stage_name?: string,
 *   tasks?: { first: number, count: number, change?: string }[], cause?: string }} Event */

export const live = {
  /** @type {import('./api.js').Member[]} */
  nodes: [],
  /** @type {any} */
  status: null,
  /** The newest jobs. @type {import('./api.js').Job[]} */
  newest: [],
  /** The newest jobs, plus older ones that are running or failed. @type {import('./api.js').Job[]} */
  jobs: [],
  /** @type {{ node: string, runs: import('./api.js').Run[] }[]} */
  runs: [],
  /** All runs seen so far, including those of nodes that have since left. */
  runHistory: new RunHistory(),
  /** @type {Event[]} */
  events: [],
  /** The error of the last refresh, if it failed. @type {ApiError | null} */
  connectionError: null,
  /** Tasks finished per second, averaged over the last ten seconds. */
  rate: 0,

  /** The number of nodes that are running a task of one of these jobs, or were a moment ago. @param {string[]} jobs */
  countWorkingNodes: (jobs) => live.runs.filter(({ runs }) => runs.some((run) => jobs.includes(run.job) && (run.duration_ms == null || run.ago_ms - run.duration_ms < 3000))).length,
  /** Whether any node is running a task of this job, or was a moment ago. @param {string} job */
  isRunning: (job) => live.countWorkingNodes([job]) > 0,
  /** @param {string} id */
  nodeName: (id) => live.nodes.find((node) => node.id === id)?.name ?? `${id.slice(0, 8)}`,
  /** @param {string} id */
  jobName: (id) => live.jobs.find((job) => job.job === id)?.name ?? id.slice(0, 12),
};

/** @type {() => void} */
let wake = () => {};
/** The number of consecutive queries that each node did not respond to. @type {Map<string, number>} */
const missedResponses = new Map();
/** @type {() => void} */
let notifyChanged = () => {};

/** Triggers a refresh, for example after a user action. */
export const refreshNow = () => wake();

/** Keeps `live` up to date while the page is open, and calls `onChange` after each change. @param {() => void} onChange */
export async function startLiveUpdates(onChange) {
  notifyChanged = onChange;
  followEvents();
  for (;;) {
    const startedAt = Date.now();
    if (!document.hidden) {
      await refresh().then(() => (live.connectionError = null), (error) => (live.connectionError = error instanceof ApiError ? error : new ApiError(1, String(error))));
      onChange();
    }
    let wasWoken = false;
    await new Promise((resolve) => {
      const needsRecheck = live.nodes.some((node) => missedResponses.get(node.id) === 1);
      const pause = live.connectionError ? 1000 : needsRecheck ? RECHECK_MS : live.runs.some(isBusy) ? REFRESH_THROTTLE_MS + 300 : IDLE_REFRESH_MS;
      const timer = setTimeout(resolve, Math.max(pause, REFRESH_PER_NODE_MS * live.nodes.length));
      wake = () => {
        wasWoken = true;
        clearTimeout(timer);
        resolve(null);
      };
    });
    const pause = Math.max(REFRESH_THROTTLE_MS, REFRESH_PER_NODE_MS * live.nodes.length, 4 * (Date.now() - startedAt - IDLE_REFRESH_MS));
    if (wasWoken) await new Promise((resolve) => setTimeout(resolve, Math.max(0, startedAt + pause - Date.now())));
  }
}

/** @param {{ runs: import('./api.js').Run[] }} report */
const isBusy = ({ runs }) => runs.some((run) => run.duration_ms == null || run.ago_ms - run.duration_ms < 5000);

/** The time and results of the last infrequent refresh. */
const slowRefresh = { at: 0, status: live.status, older: live.jobs };
let listedAt = 0;
const jobCountDelayMs = () => SLOW_REFRESH_PER_JOB_MS * (slowRefresh.status?.jobs ?? 0);

async function fetchNewestJobs() {
  if (Date.now() - listedAt < jobCountDelayMs() / 10) return live.newest;
  listedAt = Date.now();
  return (await get(`/v1/jobs?limit=${NEWEST_JOBS_MAX}`)).items;
}

async function refresh() {
  const isDue = live.connectionError != null || Date.now() - slowRefresh.at > SLOW_REFRESH_MS + jobCountDelayMs();
  const [nodes, newest, runs] = await Promise.all([
    get('/v1/nodes'), fetchNewestJobs(), get(`/v1/runs?within_ms=${WINDOW_MS}&step_ms=${150 + RESOLUTION_PER_NODE_MS * live.nodes.length}`), isDue && refreshStatusAndOlderJobs(),
  ]);
  const newestIds = new Set(newest.map((/** @type {import('./api.js').Job} */ job) => job.job));
  const jobs = [...newest, ...slowRefresh.older.filter((job) => !newestIds.has(job.job))];
  Object.assign(live, { nodes: nodes.items, status: slowRefresh.status, newest, jobs, runs: runs.items });
  markUnresponsiveNodes();
  live.runHistory.update(live.runs, live.nodes, WINDOW_MS);
  const recent = live.runs.flatMap((node) => node.runs).filter((run) => run.duration_ms != null && run.ago_ms - run.duration_ms < 10_000);
  live.rate = recent.reduce((sum, run) => sum + run.tasks * Math.min(1, 10_000 / Math.max(1, run.duration_ms ?? 1)), 0) / 10;
}

async function refreshStatusAndOlderJobs() {
  const status = await get('/v1/status');
  const states = status.jobs > NEWEST_JOBS_MAX ? ['running,stopping', 'failed'] : [];
  const older = await Promise.all(states.map((state) => get(`/v1/jobs?limit=${NEWEST_JOBS_MAX}&state=${state}`)));
  Object.assign(slowRefresh, { at: Date.now(), status, older: older.flatMap(({ items }) => items) });
}

/** Marks a node as suspect after two missed queries, ahead of the swarm's failure detector. */
function markUnresponsiveNodes() {
  const responded = new Set(live.runs.map((report) => report.node));
  for (const node of live.nodes) {
    const misses = node.state === 'alive' && !responded.has(node.id) ? (missedResponses.get(node.id) ?? 0) + 1 : 0;
    missedResponses.set(node.id, misses);
    if (misses > 1) node.state = 'suspect';
  }
}

/** Applies a node state change immediately; all other changes wait for the next refresh. @param {Event} event */
function applyNodeEvent({ kind, node, at }) {
  const known = live.nodes.find((member) => member.id === node);
  if (!known || Math.abs(Date.now() - Date.parse(at)) > RECENT_MS) return;
  known.state = kind.replace('node_', '');
  notifyChanged();
}

/** Follows the event stream, resuming after the last received event when it reconnects. */
async function followEvents() {
  for (;;) {
    const last = live.events[0]?.seq;
    try {
      const from = last == null ? 'last=100' : `since=${last}`;
      for await (const event of streamJsonLines(`/v1/events?follow=true&${from}`, new AbortController().signal)) {
        live.events.unshift(event);
        live.events.length = Math.min(live.events.length, EVENTS_MAX);
        applyNodeEvent(event);
        wake();
      }
    } catch {
      // The periodic refresh reports connection errors.
    }
    wake();
    await new Promise((resolve) => setTimeout(resolve, 1000));
  }
}
