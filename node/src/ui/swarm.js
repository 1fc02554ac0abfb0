// The Swarm page: how to join, API tokens, and this node's event log.

import { request, get, post } from './api.js';
import { actionButton, relativeTime, formatTime, showError, copy, h, render, pluralize, timeZone } from './dom.js';
import { live } from './live.js';

/** @param {HTMLElement} root @returns {import('./main.js').View} */
export function swarm(root) {
  let filterText = '';
  let invitation = '';
  /** @type {{ id: string, name: string, read_only: boolean, created: string, expires?: string }[]} */
  let tokens = [];
  const refresh = async () => {
    tokens = (await get('/v1/tokens')).items;
    draw();
  };
  const createToken = async (/** @type {boolean} */ readOnly) => {
    const created = await post('/v1/tokens', { headers: { 'content-type': 'application/json' }, body: JSON.stringify({ name: 'from the dashboard', read_only: readOnly }) });
    await copy(created.token, 'the new token. It will not be shown again');
    await refresh();
  };
  const invite = async () => {
    const body = JSON.stringify({ role: 'trusted', uses: 1, ttl_ms: 3_600_000 });
    invitation = (await post('/v1/invitations', { headers: { 'content-type': 'application/json' }, body })).bootstrap;
    draw();
  };
  const draw = () => {
    const { status } = live;
    if (!status) return;
    const events = coalesceEvents(live.events).filter((event) => !filterText || describeEvent(event).join(' ').includes(filterText));
    render(root,
      h('h1', null, `A swarm of ${pluralize(live.nodes.filter((node) => node.state !== 'left').length, 'node')}`),
      h('div.columns', null,
        h('section', null, h('h2', null, 'Add a machine'),
          status.open
            ? h('p', null, 'Run on the new machine: ', joinCommand(status.addresses[0] ?? ''))
            : h('p', null, invitation ? ['Run on the new machine within an hour: ', joinCommand(invitation)] : [actionButton('Invite a machine', invite), ' creates a single-use join command.'])),
        h('section', null, h('h2', null, 'Dashboard'),
          h('p', null, 'Served by ', h('b', null, status.name), ` (swarm ${status.version}). Every node serves the same dashboard for the whole swarm.`),
          h('p', null, h('label', null, h('input', { type: 'checkbox', checked: timeZone.utc, onchange: (/** @type {any} */ event) => { timeZone.utc = event.target.checked; draw(); } }), ' Times in UTC')),
          h('p.quiet', null, 'Everything here is also available through ', h('a', { href: 'docs' }, 'the API'), '. Settings: ', h('code', null, 'swarm start --help'), '.'))),
      h('section', null, h('h2', null, 'Tokens'),
        h('p', null, 'A token gives a browser or a program access to the API. ', actionButton('New token', () => createToken(false), '.small'), ' ', actionButton('New read-only token', () => createToken(true), '.small')),
        h('div.wide', { tabindex: 0, role: 'region', 'aria-label': 'Tokens' }, h('table', null, h('tbody', null, tokens.map((token) => h('tr', { key: token.id },
          h('td', null, token.name || 'unnamed'), h('td', null, h('code', null, token.id)), h('td', null, token.read_only ? 'read-only' : 'full access'),
          h('td', null, 'created ', relativeTime(token.created)), h('td', null, token.expires ? `expires ${formatTime(token.expires, true)}` : 'never expires'),
          h('td', null, actionButton('Revoke', () => request(`/v1/tokens/${token.id}`, { method: 'DELETE' }).then(refresh), '.small')))))))),
      h('section', null, h('h2', null, 'Events'),
        h('form.filters', { onsubmit: (/** @type {Event} */ event) => event.preventDefault() },
          h('input', { type: 'search', placeholder: 'Filter by job, node or text', 'aria-label': 'Filter', value: filterText, oninput: (/** @type {any} */ event) => { filterText = event.target.value; draw(); } })),
        h('div.wide', { tabindex: 0, role: 'region', 'aria-label': 'Events' }, h('table.events', null, h('tbody', null, events.slice(0, 200).map((event) => {
          const [label, subject, href] = describeEvent(event);
          return h('tr', { key: `${event.seq}${event.kind}` }, h('td.number', { title: formatTime(event.at, true) }, formatTime(event.at)), h('td', null, label), h('td', null, href ? h('a', { href: href }, subject) : subject));
        }))))));
  };
  refresh().catch(showError);
  return { update: draw };
}

/** The command with which a new machine joins the swarm. @param {string} bootstrap */
function joinCommand(bootstrap) {
  const command = `swarm start ${bootstrap.includes('@') || bootstrap.includes('/') ? '' : '--lan '}--bootstrap ${bootstrap}`;
  return h('button.text', { title: 'Copy the command', onclick: () => copy(command, 'the command') }, command);
}

/** Merges consecutive task events of one kind and stage, since tasks start and finish in many small batches. @param {import('./live.js').Event[]} events */
function coalesceEvents(events) {
  /** @type {import('./live.js').Event[]} */
  const coalesced = [];
  for (const event of events) {
    const last = coalesced.at(-1);
    const isSame = last?.tasks && event.tasks && last.kind === event.kind && last.job === event.job && last.stage_name === event.stage_name;
    if (last && isSame) coalesced[coalesced.length - 1] = { ...last, tasks: [...(last.tasks ?? []), ...(event.tasks ?? [])] };
    else coalesced.push(event);
  }
  return coalesced;
}

const EVENT_LABELS = /** @type {Record<string, string>} */ ({
  node_started: 'this node started', job_known: 'new job', job_stopped: 'job stopped', job_finished: 'job finished', job_expired: 'job expired or removed',
  tasks_granted: 'started here', tasks_done: 'done', tasks_failed: 'failed', tasks_cancelled: 'cancelled', attempts_failed: 'attempt failed',
  tasks_changed: 'finished', node_alive: 'node alive', node_suspect: 'node unresponsive', node_down: 'node down', node_draining: 'node draining', node_left: 'node left',
  gap: 'earlier events were dropped',
});

/** @param {import('./live.js').Event} event @returns {string[]} */
function describeEvent(event) {
  const label = EVENT_LABELS[event.kind] ?? event.kind.replaceAll('_', ' ');
  if (event.node) return [label, event.name ?? '', `#/nodes/${event.node}`];
  if (!event.job) return [label, '', ''];
  const count = (event.tasks ?? []).reduce((sum, range) => sum + range.count, 0);
  const tasks = count ? `${event.stage_name ?? ''}: ${pluralize(count, 'task')} ` : '';
  return [label, `${tasks}${tasks && 'of '}${event.name ?? live.jobName(event.job)}`, `#/jobs/${event.job}`];
}
