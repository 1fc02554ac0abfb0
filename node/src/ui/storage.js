// The Storage page: disk usage by node and by job, and the removal of jobs. Every removal asks for confirmation.

import { request, get, post } from './api.js';
import { actionButton, relativeTime, bytes, colour, h, svg, showToast, pluralize, render, stateBadge } from './dom.js';
import { isFinished } from './parts.js';
import { refreshNow } from './live.js';

const PAGE_SIZE = 100;
/** How often disk usage is requested. Each request reaches every node. */
export const DISK_USAGE_REFRESH_MS = 5000;
/** The limit on the jobs that one prune request names. */
const PRUNE_JOBS_MAX = 2048;
const HOUR_MS = 3_600_000;
const AGES = [[7 * 24 * HOUR_MS, 'older than a week'], [24 * HOUR_MS, 'older than a day'], [HOUR_MS, 'older than an hour'], [0, 'of any age']];
const STATES = [['', 'finished'], ['done', 'successful'], ['failed,cancelled', 'failed and cancelled']];

/**
 * @typedef {{ node: string, name: string, state: string, disk?: import('./api.js').DiskSpace, input_bytes?: number, result_bytes?: number }} NodeUsage
 * @typedef {{ id: string, job: string, state: string, submitted: string, input_bytes: number, result_bytes: number }} JobUsage
 * @typedef {{ items: JobUsage[], kept: string[], unconfirmed_nodes: string[] }} RemovalReport
 */

/** @param {HTMLElement} root @returns {import('./main.js').View} */
export function storage(root) {
  /** @type {NodeUsage[] | null} */
  let nodes = null;
  /** @type {JobUsage[]} */
  let jobs = [];
  let shown = PAGE_SIZE;
  let requestedAt = 0;
  const filter = { age: String(AGES[0][0]), states: '' };

  async function refresh() {
    requestedAt = Date.now();
    [nodes, jobs] = await Promise.all(['nodes', 'jobs'].map(async (kind) => (await get(`/v1/disk-usage/${kind}`)).items));
    draw();
  }

  /** @param {keyof filter} name @param {string} label @param {(string | number)[][]} options */
  const selector = (name, label, options) => h('select', { 'aria-label': label, value: filter[name], onchange: (/** @type {any} */ event) => { filter[name] = event.target.value; } },
    options.map(([value, title]) => h('option', { value: String(value), selected: String(value) === filter[name] }, title)));

  /** @param {JobUsage} job */
  const jobRow = (job) => h('tr', { key: job.job },
    h('td', null, h('a.name', { href: `#/jobs/${job.job}`, '--job-colour': colour(job.job) }, job.id)),
    h('td', null, stateBadge(job.state)),
    h('td.number', null, relativeTime(job.submitted)),
    [job.input_bytes, job.result_bytes, totalBytes(job)].map((size) => h('td.number', null, bytes(size))),
    h('td', null, actionButton('Delete …', () => confirmAndRemove(job).then(refresh), '.small')));

  function draw() {
    if (!nodes) return render(root, h('h1', null, 'Storage'));
    const disks = nodes.filter((node) => node.state === 'alive').flatMap((node) => node.disk ?? []);
    const sum = (/** @type {keyof import('./api.js').DiskSpace} */ field) => bytes(disks.reduce((total, disk) => total + disk[field], 0));
    render(root,
      h('h1', null, `${sum('used_bytes')} used, ${sum('available_bytes')} available`),
      h('section', null, h('h2', null, 'Nodes'),
        table('Disk usage of nodes', ['Node', 'State', 'Usage', 'Size', 'Used', 'Available', 'Inputs', 'Results'], nodes.map(nodeRow)),
        h('p.quiet.below', null, 'Available space includes caches and delivered results, which a node frees when it needs to.')),
      h('section', null, h('h2', null, 'Jobs'),
        h('p.filters', null, selector('states', 'State', STATES), 'jobs', selector('age', 'Age', AGES), actionButton('Prune …', () => confirmAndPrune(filter).then(refresh))),
        jobs.length ? table('Disk usage of jobs', ['Job', 'State', 'Submitted', 'Inputs', 'Results', 'Size', 'Actions'], jobs.slice(0, shown).map(jobRow)) : h('p.quiet.below', null, 'No job takes disk space.'),
        jobs.length > shown && h('p.below', null, h('button', { onclick: () => { shown += PAGE_SIZE; draw(); } }, 'Show more')),
        jobs.length > 0 && h('p.quiet.below', null, 'Sizes count every copy. A file that several jobs share counts for each of them.')));
  }

  return {
    update() {
      if (!nodes) draw();
      if (Date.now() - requestedAt > DISK_USAGE_REFRESH_MS) refresh().catch(() => {});
    },
  };
}

/** @param {JobUsage} job */
export const totalBytes = (job) => job.input_bytes + job.result_bytes;

/** Removes a job, cancelling it if necessary. Returns whether the user agreed. @param {{ id: string, job: string, state: string }} job */
export async function confirmAndRemove(job) {
  const isRunning = !isFinished(job);
  if (!confirm(`${isRunning ? 'Cancel and delete' : 'Delete'} ${job.id}? Its inputs and results will be deleted from all nodes.`)) return false;
  showRemoved([await (await request(`/v1/jobs/${job.job}?force=${isRunning}`, { method: 'DELETE' })).json()]);
  return true;
}

/** Removes the jobs that a dry run finds, and no job that finishes while the user decides. @param {{ age: string, states: string }} filter */
async function confirmAndPrune({ age, states }) {
  /** @returns {Promise<RemovalReport>} */
  const prune = (/** @type {object} */ options) => post('/v1/prune', {
    headers: { 'content-type': 'application/json' },
    body: JSON.stringify({ older_than_ms: Number(age), states: states.split(',').filter(Boolean), ...options }),
  });
  const { items, kept } = await prune({ dry_run: true });
  const note = kept.length ? ` Not included: ${pluralize(kept.length, 'job')} with a “keep” setting.` : '';
  if (!items.length) return showToast(`No job matches.${note}`);
  if (!confirm(`Delete ${describeJobs(items)} from all nodes, including results that nobody has fetched?${note}`)) return;
  const reports = [];
  for (let first = 0; first < items.length; first += PRUNE_JOBS_MAX) {
    reports.push(await prune({ jobs: items.slice(first, first + PRUNE_JOBS_MAX).map((job) => job.job) }));
  }
  showRemoved(reports);
}

/** @param {RemovalReport[]} reports */
function showRemoved(reports) {
  const offline = [...new Set(reports.flatMap((report) => report.unconfirmed_nodes))];
  const note = offline.length ? ` Unreachable nodes delete their copies when they return: ${offline.join(', ')}.` : '';
  showToast(`Deleted ${describeJobs(reports.flatMap((report) => report.items))}.${note}`, '.good');
  refreshNow();
}

/** @param {JobUsage[]} jobs */
const describeJobs = (jobs) => `${pluralize(jobs.length, 'job')} (${bytes(jobs.reduce((sum, job) => sum + totalBytes(job), 0))})`;

/** @param {string} label @param {string[]} titles @param {Element[]} rows */
const table = (label, titles, rows) => h('div.wide', { tabindex: 0, role: 'region', 'aria-label': label }, h('table', null,
  h('thead', null, h('tr', null, titles.map((title) => h('th', { scope: 'col' }, title)))), h('tbody', null, rows)));

/** @param {NodeUsage} node */
const nodeRow = ({ node, name, state, disk, input_bytes, result_bytes }) => h('tr', { key: node },
  h('td', null, h('a', { href: `#/nodes/${node}` }, name)),
  h('td', null, stateBadge(state)),
  h('td', null, disk && usageBar(disk)),
  [disk?.capacity_bytes, disk?.used_bytes, disk?.available_bytes, input_bytes, result_bytes].map((size) => h('td.number', null, size != null && bytes(size))));

/** @param {import('./api.js').DiskSpace} disk */
function usageBar({ used_bytes, capacity_bytes }) {
  const percent = Math.min(100, (100 * used_bytes) / Math.max(1, capacity_bytes));
  return svg('svg.progress', { role: 'img', 'aria-label': `${Math.round(percent)}% used` }, svg('rect.done', { height: '100%', width: `${percent}%` }));
}
