// Explanations of job states: fetched once for a finished job, and periodically for a running one.

import { get } from './api.js';
import { h } from './dom.js';
import { refreshNow } from './live.js';

const REFRESH_MS = 4000;

/** @type {Map<string, { at: number, explanation: import('./api.js').Explanation | null }>} */
const cache = new Map();

/** @param {import('./api.js').Job} job @returns {import('./api.js').Explanation | null} */
export function cachedExplanation(job) {
  const key = `${job.job}${isFinished(job) ? job.state : ''}`;
  const entry = cache.get(key);
  if (!entry || (!isFinished(job) && Date.now() - entry.at > REFRESH_MS)) {
    cache.set(key, { at: Date.now(), explanation: entry?.explanation ?? null });
    get(`/v1/jobs/${job.job}/explain`).then((explanation) => {
      cache.set(key, { at: Date.now(), explanation });
      if (!entry?.explanation) refreshNow();
    }, () => cache.delete(key));
  }
  return entry?.explanation ?? null;
}

/** @param {import('./api.js').Job} job */
export const isFinished = (job) => job.state !== 'running' && job.state !== 'stopping';

/** Names the task at a position of its stage, as the CLI does. @param {import('./api.js').Stage} stage @param {number} position @param {number} count */
export function taskName(stage, position, count = 1) {
  if (!stage.array) return stage.name;
  const first = (stage.first_index ?? 0) + position;
  const numbers = count > 1 ? `${first} … ${first + count - 1}` : first;
  return stage.name === 'task' ? `task ${numbers}` : `${stage.name}[${numbers}]`;
}

/** The URL of the task at a position of a stage, such as `#/jobs/ID/tile/3`. @param {string} job @param {string | undefined} stage @param {number} position */
export function taskLink(job, stage, position = 0) {
  return `#/jobs/${job}${stage ? `/${encodeURIComponent(stage)}/${position}` : ''}`;
}

/** Splits a reason into the task name, a summary, and the tail of the task's output. @param {string} text */
export function parseReason(text) {
  const [, before = text, outputTail = ''] = /^(.*?): “(.*)”$/s.exec(text) ?? [];
  const [, task = '', summary = before] = /^([^:]{1,120}): (.*)$/s.exec(before) ?? [];
  return { task, summary, outputTail };
}

/** Shows text between backticks as code. @param {string} text */
export const withInlineCode = (text) => text.split('`').map((part, index) => (index % 2 ? h('code', null, part) : part));
