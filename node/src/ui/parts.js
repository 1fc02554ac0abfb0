// The jobs that a user sees as one: the parts of a streamed run, or the generations of dynamic tasks.

import { get } from './api.js';

/** The label of the jobs that are the parts of a streamed run. */
export const PART_LABEL = 'run-part';

/** @param {{ state: string }} job */
export const isFinished = (job) => job.state !== 'running' && job.state !== 'stopping';

/**
 * Returns all parts of the job that begins with `first`, and their totals, or `null` if it has only one.
 * @param {import('./api.js').JobDetail} first
 * @param {import('./api.js').RunParts | null} [earlier] An earlier result, whose finished generations are not fetched again.
 * @returns {Promise<import('./api.js').RunParts | null>}
 */
export async function fetchParts(first, earlier = null) {
  if (PART_LABEL in first.labels) return get(`/v1/jobs/${first.job}/parts`);
  const items = [first];
  for (let next = first.next_generation; next; next = items[items.length - 1].next_generation) {
    const known = /** @type {import('./api.js').JobDetail | undefined} */ (earlier?.items[items.length]);
    items.push(known?.next_generation ? known : await get(`/v1/jobs/${next}`));
  }
  if (items.length === 1) return null;
  const total = (/** @type {'tasks' | 'done' | 'failed' | 'cancelled'} */ name) => items.reduce((sum, part) => sum + part[name], 0);
  const { id, job, name, submitted, submitter, labels, priority } = first;
  const counts = { tasks: total('tasks'), done: total('done'), failed: total('failed'), cancelled: total('cancelled') };
  return { items, run: { id, job, name, submitted, submitter, labels, priority, ...counts, state: (decidingPart(items) ?? first).state } };
}

/** The part that explains the state of the whole, unless all have succeeded. @param {import('./api.js').Job[]} parts */
export const decidingPart = (parts) => parts.find((part) => !isFinished(part)) ?? parts.find((part) => part.state !== 'done');
