// The Jobs page: a live, paginated list with filters.

import { get, query } from './api.js';
import { relativeTime, bytes, colour, showError, h, preserve, virtualRows, number, progress, render, stateBadge } from './dom.js';
import { shownState } from './explanation.js';
import { live } from './live.js';
import { DISK_USAGE_REFRESH_MS, totalBytes } from './storage.js';

const PAGE_SIZE = 200;
/** The next page is requested when the end of the list is within this many pixels. */
const PREFETCH_PX = 3000;
/** Rows are drawn again after scrolling this many pixels. */
const REDRAW_SCROLL_PX = 150;
const UNFINISHED = 'running,stopping';
const STATES = [['', 'all'], [UNFINISHED, 'unfinished'], ['waiting', 'waiting'], ['failed', 'failed'], ['done', 'done'], ['cancelled', 'cancelled']];

/** @param {HTMLElement} root @param {URLSearchParams} search */
export function jobs(root, search) {
  let filter = parseFilter(search);
  /** The loaded part of the list, from its beginning. @type {import('./api.js').Job[]} */
  let loaded = [];
  let isComplete = false;
  let isLoading = false;
  let isProvisional = false;
  let drawnScrollY = 0;
  let debounceTimer = 0;
  /** By job id. @type {Map<string, number>} */
  let sizes = new Map();
  let sizesRequestedAt = 0;

  // The node knows no state `waiting`, so such jobs are picked from the running ones.
  const filterParams = () => ({ state: filter.state === 'waiting' ? 'running' : filter.state, name: filter.name });
  const matchesFilter = (/** @type {import('./api.js').Job} */ job) =>
    (!filter.state || filterParams().state.split(',').includes(job.state)) && job.id.toLowerCase().includes(filter.name.toLowerCase());
  const setFilter = (/** @type {Partial<typeof filter>} */ change) => {
    history.replaceState(null, '', `#/jobs${query({ ...filter, ...change })}`);
    view.go([], new URLSearchParams(/** @type {any} */ ({ ...filter, ...change })));
  };

  /** Reloads the newest page of jobs; older pages are left unchanged. */
  async function refresh() {
    const requestedFilter = filter;
    const found = filter.state || filter.name ? (await get(`/v1/jobs${query({ ...filterParams(), limit: PAGE_SIZE })}`)).items : live.newest;
    if (requestedFilter !== filter) return;
    const last = found.at(-1);
    loaded = found.length < PAGE_SIZE || isProvisional ? found : [...found, ...loaded.filter((job) => sortsAfter(job, last))];
    isProvisional = false;
    if (found.length < PAGE_SIZE) isComplete = true;
    draw();
  }

  async function refreshSizes() {
    if (Date.now() - sizesRequestedAt < DISK_USAGE_REFRESH_MS) return;
    sizesRequestedAt = Date.now();
    sizes = new Map((await get('/v1/disk-usage/jobs')).items.map((/** @type {any} */ job) => [job.job, totalBytes(job)]));
    draw();
  }

  async function loadNextPage() {
    if (isLoading || isComplete || isProvisional || !loaded.length) return;
    isLoading = true;
    const requestedFilter = filter;
    const last = loaded.at(-1);
    try {
      const { items } = await get(`/v1/jobs${query({ ...filterParams(), limit: PAGE_SIZE, after: last?.job })}`);
      if (requestedFilter !== filter || last !== loaded.at(-1)) return;
      loaded.push(...items);
      isComplete = items.length < PAGE_SIZE;
      draw();
    } finally {
      isLoading = false;
    }
  }

  const end = h('p.end', { key: 'end' });
  end.isSelfUpdating = true;

  function draw() {
    drawnScrollY = scrollY;
    const isNearEnd = end.getBoundingClientRect().top < innerHeight + PREFETCH_PX;
    const shown = filter.state === 'waiting' ? loaded.filter((job) => shownState(job) === 'waiting') : loaded;
    end.textContent = isComplete ? (shown.length ? '' : filter.state || filter.name ? 'No matching jobs.' : 'No jobs yet.') : 'Loading …';
    render(root,
      h('h1', null, 'Jobs'),
      h('form.filters', { onsubmit: (/** @type {Event} */ event) => event.preventDefault() },
        h('span', { role: 'group', 'aria-label': 'State' }, STATES.map(([state, title]) =>
          h('button', { type: 'button', 'aria-pressed': String(filter.state === state), onclick: () => setFilter({ state }) }, title))),
        h('input', { type: 'search', placeholder: 'Name or ID', 'aria-label': 'Name or ID', value: filter.name, oninput: (/** @type {any} */ event) => {
          clearTimeout(debounceTimer);
          debounceTimer = setTimeout(() => setFilter({ name: event.target.value.trim() }), 30);
        } }),
        h('small', null, `${number(live.status?.jobs ?? 0)} total`)),
      h('div.wide', { tabindex: 0, role: 'region', 'aria-label': 'Jobs' }, h('table.jobs', null,
        h('thead', null, h('tr', null, ['Job', 'State', 'Progress', 'Tasks', 'Failed', 'Submitted', 'Via', 'Size'].map((title) => h('th', { scope: 'col' }, title)))),
        h('tbody', null, virtualRows(root.querySelector('tbody'), shown, (job) => row(job, sizes.get(job.job)))))),
      preserve(end));
    if (isNearEnd) loadNextPage().catch(showError);
  }

  const view = {
    go(/** @type {string[]} */ _rest, /** @type {URLSearchParams} */ search) {
      filter = parseFilter(search);
      // Show the cached jobs immediately, and the rest when the node responds.
      [loaded, isComplete, isProvisional] = [live.jobs.filter(matchesFilter), false, true];
      draw();
      refresh().catch(showError);
    },
    update: () => void Promise.all([refresh(), refreshSizes()]).catch(() => {}),
    scroll: () => Math.abs(scrollY - drawnScrollY) > REDRAW_SCROLL_PX && draw(),
  };
  return view;
}

/** Whether a job comes later in the list than another one. @param {import('./api.js').Job} job @param {import('./api.js').Job} [last] */
function sortsAfter(job, last) {
  const before = last ? Date.parse(last.submitted) - Date.parse(job.submitted) : 1;
  return before > 0 || (before === 0 && last !== undefined && job.job > last.job);
}

/** @param {URLSearchParams} search */
function parseFilter(search) {
  const state = search.get('state') ?? '';
  return { state: state === 'running' ? UNFINISHED : state, name: search.get('name') ?? '' };
}

/** @param {import('./api.js').Job} job @param {number} [size] */
const row = (job, size) => h('tr', { key: job.job },
  h('td', null, h('a.name', { href: `#/jobs/${job.job}`, '--job-colour': colour(job.job) }, job.name), ' ', h('small', null, job.job.slice(0, 8))),
  h('td', null, stateBadge(shownState(job))),
  h('td', null, progress(job)),
  h('td.number', null, number(job.tasks)),
  h('td.number', null, job.failed ? h('b.bad', null, number(job.failed)) : ''),
  h('td.number', null, relativeTime(job.submitted)),
  h('td', null, live.nodeName(job.submitter)),
  h('td.number', null, size != null && bytes(size)));
