// The table of machines on the Overview page: what each is doing, or why it is not.

import { get } from './api.js';
import { bytes, formatDuration, h, pluralize, withInlineCode } from './dom.js';
import { cachedExplanation } from './explanation.js';
import { live } from './live.js';
import { nodeStateBadge } from './nodes.js';

/** @typedef {{ node: string, cpu_percent: number, memory_used_bytes: number, memory_total_bytes: number }} MachineUsage */

const COLUMNS = ['Machine', 'State', 'Slots in use', 'CPU', 'Memory', 'Speed', 'Activity'];
/** The Nodes page lists the others. */
const ROWS_MAX = 24;
const USAGE_REFRESH_MS = 2000;
/** A node counts as working on a job for this long after a task, so that it does not flicker between short ones. */
const WORKING_AFTER_TASK_MS = 3000;
/** How many unfinished jobs are examined for the reason why a node is idle. */
const EXPLAINED_JOBS_MAX = 6;

export class MachineTable {
  constructor() {
    /** @type {Map<string, MachineUsage>} */
    this.usages = new Map();
    this.nextRefreshAt = 0;
  }

  /** @param {import('./api.js').Job[]} unfinished */
  draw(unfinished) {
    this.refreshUsages();
    const hasProblem = (/** @type {import('./api.js').Member} */ node) => Number(node.state !== 'alive');
    const nodes = live.nodes.filter((node) => node.state !== 'left').sort((a, b) => hasProblem(b) - hasProblem(a) || a.name.localeCompare(b.name));
    const hiddenCount = nodes.length - ROWS_MAX;
    return h('section', null,
      h('div.wide', { tabindex: 0, role: 'region', 'aria-label': 'Machines' }, h('table.machines', null,
        h('thead', null, h('tr', null, COLUMNS.map((title) => h('th', { scope: 'col' }, title)))),
        h('tbody', null, nodes.slice(0, ROWS_MAX).map((node) => this.row(node, unfinished))))),
      hiddenCount > 0 && h('p.below', null, h('a', { href: '#/nodes' }, `and ${pluralize(hiddenCount, 'other machine')}`)));
  }

  /** Measuring takes half a second, so the page does not wait for it. The next update shows the result. */
  refreshUsages() {
    if (Date.now() < this.nextRefreshAt) return;
    this.nextRefreshAt = Infinity;
    get('/v1/machine-usage').catch(() => ({ items: [] })).then(({ items }) => {
      this.usages = new Map(items.map((/** @type {MachineUsage} */ usage) => [usage.node, usage]));
      this.nextRefreshAt = Date.now() + USAGE_REFRESH_MS;
    });
  }

  /** @param {import('./api.js').Member} node @param {import('./api.js').Job[]} unfinished */
  row(node, unfinished) {
    const isReachable = node.state === 'alive' || node.state === 'draining';
    const usage = isReachable ? this.usages.get(node.id) : undefined;
    const runs = live.runs.find((report) => report.node === node.id)?.runs ?? [];
    const running = runs.filter((run) => run.duration_ms == null).length;
    // A node reports its free slots only with its heartbeats, and they also count tasks that take several.
    const busySlots = running && Math.min(node.slots, Math.max(running, node.slots - node.slots_free));
    return h('tr', { key: node.id },
      h('th', { scope: 'row' }, h('a', { href: `#/nodes/${node.id}` }, node.name)),
      h('td', null, nodeStateBadge(node)),
      h('td', null, isReachable && gauge(busySlots / Math.max(1, node.slots), `${busySlots} of ${node.slots}`)),
      h('td', null, usage && gauge(usage.cpu_percent / 100, `${usage.cpu_percent} %`)),
      h('td', null, usage && gauge(usage.memory_used_bytes / usage.memory_total_bytes, `${bytes(usage.memory_used_bytes)} of ${bytes(usage.memory_total_bytes)}`)),
      h('td', { title: 'The speed of one slot, relative to the fastest machine' }, node.speed != null && `${Math.round(100 * node.speed)} %`),
      h('td.activity', null, activity(node, runs, unfinished), commandLimitation(node)));
  }
}

/** @param {number} share From 0 to 1. @param {string} label */
const gauge = (share, label) => [h('span.gauge', { '--share': `${Math.round(100 * share)}%`, 'aria-hidden': 'true' }), label];

/** @param {import('./api.js').Member} node @param {import('./api.js').Run[]} runs @param {import('./api.js').Job[]} unfinished */
function activity(node, runs, unfinished) {
  if (node.state === 'down' || node.state === 'suspect') return `last seen ${formatDuration(node.last_seen_ago_ms)} ago`;
  if (node.pause) return `paused ${node.pause.description}`;
  const recent = runs.filter((run) => run.duration_ms == null || run.ago_ms - run.duration_ms < WORKING_AFTER_TASK_MS);
  const jobs = unfinished.filter((job) => recent.some((run) => run.job === job.job));
  if (jobs.length) return ['running ', jobs.map((job, position) => [position > 0 && ', ', h('a', { href: `#/jobs/${job.job}` }, job.name)])];
  if (node.state === 'draining') return 'handing over its data';
  return h('span.quiet', null, 'idle: ', withInlineCode(idleReason(node, unfinished)));
}

/** @param {import('./api.js').Member} node @param {import('./api.js').Job[]} unfinished */
function idleReason(node, unfinished) {
  if (!node.slots) return 'it has no slots';
  if (!unfinished.length) return 'no job is waiting';
  for (const job of unfinished.slice(0, EXPLAINED_JOBS_MAX)) {
    const exclusion = cachedExplanation(job)?.excluded_nodes?.find((excluded) => excluded.node === node.id);
    if (exclusion) return `left out of ${job.name}, because it ${exclusion.reason}`;
  }
  return 'the remaining tasks are not ready, or go to other machines';
}

/** @param {import('./api.js').Member} node */
function commandLimitation({ command_limitation: limitation }) {
  if (!limitation) return null;
  const summary = { in_place: 'runs commands only in place', untraced: 'runs commands only without tracing' }[limitation.runs] ?? 'runs no commands';
  return h(`small${limitation.is_intended ? '' : '.bad'}`, { title: limitation.remedy }, `${summary}: `, withInlineCode(limitation.reason));
}
