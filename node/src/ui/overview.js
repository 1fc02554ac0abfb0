// The Overview page: the machines, running and failed jobs with explanations, and warnings.

import { relativeTime, colour, h, preserve, number, progress, pluralize, render, formatDuration, withInlineCode } from './dom.js';
import { NEWEST_JOBS_MAX, WINDOW_MS, live } from './live.js';
import { MachineTable } from './machines.js';
import { legend } from './ring.js';
import { Timeline } from './timeline.js';
import { parseReason, taskLink, cachedExplanation } from './explanation.js';
import { isFinished } from './parts.js';

const FAILURES_SHOWN = 4;
const RUNNING_SHOWN = 6;

/** @param {HTMLElement} root @returns {import('./main.js').View} */
export function overview(root) {
  const timeline = new Timeline({
    label: 'Tasks per slot in the last two minutes',
    name: (run) => `${live.jobName(run.job)} on ${live.nodeName(run.node)}`,
    open: (run) => `#/jobs/${run.job}`,
  }, live.runHistory);
  const machines = new MachineTable();
  return {
    update() {
      timeline.set(live.nodes, [WINDOW_MS, null]);
      const running = live.jobs.filter((job) => !isFinished(job));
      const failed = live.jobs.filter((job) => job.state === 'failed');
      render(root,
        h('section.summary', null, h('div', null, h('h1', null, headline(running)), warnings()), statistics(failed.length)),
        machines.draw(running),
        h('section', null, h('h2', null, 'Last two minutes', timeline.rows.length < live.nodes.length && h('small', null, `on the ${timeline.rows.length} busiest nodes`)), preserve(timeline.element), legend()),
        h('div.columns', null,
          h('section', null, h('h2', null, 'Running and waiting', running.length > RUNNING_SHOWN && viewAllLink('running', running.length)),
            running.length ? running.slice(0, RUNNING_SHOWN).map(runningJob) : noJobsHint()),
          h('section', null, h('h2', null, 'Failed', failed.length > FAILURES_SHOWN && viewAllLink('failed', failed.length)),
            failed.length ? failed.slice(0, FAILURES_SHOWN).map(failedJob) : h('p.quiet', null, 'No failed jobs.'))));
    },
  };
}

/** @param {import('./api.js').Job[]} unfinished */
function headline(unfinished) {
  const alive = live.nodes.filter((node) => node.state === 'alive').length;
  const nodes = pluralize(alive, 'node');
  const running = unfinished.filter((job) => live.isRunning(job.job)).length;
  const waiting = unfinished.length - running;
  const waitingText = `${pluralize(waiting, 'job')} ${waiting === 1 ? 'is' : 'are'} waiting`;
  if (!unfinished.length) return `${nodes} ${alive === 1 ? 'is' : 'are'} ready, and no jobs are running.`;
  if (!running) return `${nodes} ${alive === 1 ? 'is' : 'are'} ready, and ${waitingText}.`;
  const working = live.countWorkingNodes(unfinished.map((job) => job.job));
  return `${pluralize(running, 'job')} ${running === 1 ? 'is' : 'are'} running on ${working < alive ? `${working} of ` : ''}${nodes}${waiting ? `, and ${waitingText}` : ''}.`;
}

/** @param {number} failed */
function statistics(failed) {
  const alive = live.nodes.filter((node) => node.state === 'alive');
  const slots = alive.reduce((sum, node) => sum + node.slots, 0);
  const busy = live.runs.reduce((sum, node) => sum + Math.min(slots, node.runs.filter((run) => run.duration_ms == null).length), 0);
  const statistic = (/** @type {string} */ figure, /** @type {string} */ label, /** @type {string} */ href) =>
    h('a', { href: href }, h('b', null, figure), h('span', null, label));
  const rate = live.rate >= 10 ? number(Math.round(live.rate)) : live.rate.toFixed(1);
  return h('p.statistics', null,
    statistic(`${Math.min(busy, slots)}/${slots}`, 'slots busy', '#/nodes'),
    statistic(rate, 'tasks per second', '#/jobs?state=running'),
    statistic(atLeast(failed), failed === 1 ? 'job failed' : 'jobs failed', '#/jobs?state=failed'));
}

/** Lists current warnings, or states that there are none. */
function warnings() {
  const { status, nodes } = live;
  const found = [
    ...nodes.filter((node) => node.state === 'down').map((node) =>
      [`${node.name} is down`, `last seen ${formatDuration(node.last_seen_ago_ms)} ago; its tasks run elsewhere`, `#/nodes/${node.id}`]),
    ...nodes.filter((node) => node.state === 'suspect').map((node) =>
      [`${node.name} is unresponsive`, `for ${formatDuration(node.last_seen_ago_ms)}`, `#/nodes/${node.id}`]),
    status.disk_full_reason && [`${status.name} has a full disk; writes are paused`, status.disk_full_reason, '#/swarm'],
    status.blob_store_full_reason && [`${status.name} is not accepting new files`, status.blob_store_full_reason, '#/files'],
    status.scrub?.lost?.length && [`${pluralize(status.scrub.lost.length, 'file')} corrupted, with no intact replica`, 'jobs that need them cannot run', '#/files'],
    nodes.filter((node) => node.state === 'alive').length === 1 && [`${status.name} is the only node`, 'its data is not replicated', '#/nodes'],
  ].filter(Boolean);
  if (!found.length) return h('p.safe', null, 'No warnings.');
  return h('ul.warnings', null, found.slice(0, 5).map(([label, detail, href]) => h('li', null, h('a', { href: href }, label), ' ', h('span', null, detail))),
    found.length > 5 && h('li', null, h('a', { href: '#/nodes' }, `and ${found.length - 5} more`)));
}

/** A count with `+` if there may be more: the page loads at most `NEWEST_JOBS_MAX` older jobs. @param {number} count */
const atLeast = (count) => `${number(count)}${count >= NEWEST_JOBS_MAX ? '+' : ''}`;

/** @param {string} state @param {number} count */
const viewAllLink = (state, count) => h('a.more', { href: `#/jobs?state=${state}` }, `all ${atLeast(count)}`);

/** @param {import('./api.js').Job} job */
function runningJob(job) {
  const explanation = cachedExplanation(job);
  const reason = explanation?.reasons[0];
  return h('article.item', { key: job.job },
    h('a.name', { href: `#/jobs/${job.job}`, '--job-colour': colour(job.job) }, job.name),
    h('span.count', null, relativeTime(job.submitted), ` · ${number(job.done)} / ${number(job.tasks)}`),
    progress(job),
    h('p.reason', null, reason ? withInlineCode(reason.text) : 'about to start'),
    explanation?.placement_note && h('p.reason', null, withInlineCode(explanation.placement_note)));
}

const noJobsHint = () => h('p.quiet', null, 'No running or waiting jobs. ', h('a', { href: '#/submit' }, 'Submit a job'), ', or run ', h('code', null, 'swarm submit job.toml'), '.');

/** @param {import('./api.js').Job} job */
function failedJob(job) {
  const explanation = cachedExplanation(job);
  const reason = explanation?.reasons[0];
  const { task, summary, outputTail } = parseReason(reason?.text ?? '');
  return h('article.item.failure', { key: job.job },
    h('a.name', { href: taskLink(job.job, reason?.stage, reason?.first_position, explanation?.part), '--job-colour': colour(job.job) }, job.name),
    h('span.count', null, relativeTime(job.submitted)),
    h('p.reason', null, task && h('b', null, task), ' ', summary ? withInlineCode(summary) : `${pluralize(job.failed, 'task')} failed`),
    outputTail && h('pre.output', { tabindex: 0 }, outputTail));
}
