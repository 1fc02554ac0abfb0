// Explanations of job states: fetched once for a finished job, and periodically for a running one.

import { get, query } from './api.js';
import { live, refreshNow } from './live.js';
import { decidingPart, fetchParts, isFinished } from './parts.js';

const REFRESH_MS = 4000;
/** The causes of tasks that are making progress. */
const ACTIVE_CAUSES = ['starting', 'running', 'recording'];

/** @type {Map<string, { at: number, explanation: import('./api.js').Explanation | null }>} */
const cache = new Map();

/** @param {import('./api.js').Job} job @returns {import('./api.js').Explanation | null} */
export function cachedExplanation(job) {
  const key = `${job.job}${isFinished(job) ? job.state : ''}`;
  const entry = cache.get(key);
  if (!entry || (!isFinished(job) && Date.now() - entry.at > REFRESH_MS)) {
    cache.set(key, { at: Date.now(), explanation: entry?.explanation ?? null });
    explain(job).then((explanation) => {
      cache.set(key, { at: Date.now(), explanation });
      if (!entry?.explanation) refreshNow();
    }, () => cache.delete(key));
  }
  return entry?.explanation ?? null;
}

/** If the job's first part has succeeded but not the whole, explains a later one. @param {import('./api.js').Job} job */
async function explain(job) {
  const explanation = await get(`/v1/jobs/${job.job}/explain`);
  if (explanation.state !== 'done' || job.state === 'done') return explanation;
  const part = decidingPart((await fetchParts(await get(`/v1/jobs/${job.job}`)))?.items ?? [])?.job;
  return part ? { ...await get(`/v1/jobs/${part}/explain`), part } : explanation;
}

/** The job's state, or `waiting` if no task makes progress, in which case the user may have to act. @param {import('./api.js').Job} job */
export function shownState(job) {
  if (job.state !== 'running' || live.isRunning(job.job)) return job.state;
  const reasons = cachedExplanation(job)?.reasons.filter((reason) => reason.cause !== 'done') ?? [];
  return reasons.length && !reasons.some((reason) => ACTIVE_CAUSES.includes(reason.cause)) ? 'waiting' : job.state;
}

/** Names the task at a position of its stage, as the CLI does. @param {import('./api.js').Stage} stage @param {number} position @param {number} count */
export function taskName(stage, position, count = 1) {
  if (!stage.array) return stage.name;
  const first = (stage.first_index ?? 0) + position;
  const numbers = count > 1 ? `${first} … ${first + count - 1}` : first;
  return stage.name === 'task' ? `task ${numbers}` : `${stage.name}[${numbers}]`;
}

/**
 * The URL of the task at a position of a stage, such as `#/jobs/ID/tile/3`.
 * @param {string} job @param {string | undefined} stage @param {number} position @param {string} [part] The part that has the task.
 */
export function taskLink(job, stage, position = 0, part = undefined) {
  return `#/jobs/${job}${stage ? `/${encodeURIComponent(stage)}/${position}` : ''}${query({ part })}`;
}

/** Splits a reason into the task name, a summary, and the tail of the task's output. @param {string} text */
export function parseReason(text) {
  const [, before = text, outputTail = ''] = /^(.*?): “(.*)”$/s.exec(text) ?? [];
  const [, task = '', summary = before] = /^([^:]{1,120}): (.*)$/s.exec(before) ?? [];
  return { task, summary, outputTail };
}
