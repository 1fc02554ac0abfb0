// The Nodes page: the ring diagram, the node list, and the details of the selected node.

import { get, post } from './api.js';
import { actionButton, bytes, showError, copy, h, preserve, virtualRows, number, showToast, pluralize, render, formatDuration } from './dom.js';
import { WINDOW_MS, live, refreshNow } from './live.js';
import { legend, ring, runningNow } from './ring.js';
import { Timeline } from './timeline.js';

/** @param {HTMLElement} root @param {string[]} rest */
export function nodes(root, rest) {
  let selected = rest[0];
  let selectedJob = '';
  /** @type {string[]} */
  let replicas = [];
  const timeline = new Timeline({
    label: 'Tasks on this node in the last two minutes',
    name: (run) => live.jobName(run.job),
    open: (run) => `#/jobs/${run.job}`,
  }, live.runHistory);

  const list = h('div.wide', { tabindex: 0, role: 'region', 'aria-label': 'All nodes' });
  list.isSelfUpdating = true;
  const drawRows = () => render(list, table(list, live.nodes.find((member) => member.id === selected || member.name === selected)?.id));

  async function selectJob(/** @type {string} */ job) {
    selectedJob = job;
    replicas = job ? (await get(`/v1/jobs/${job}/replicas`).catch(showError))?.items.map((/** @type {any} */ replica) => replica.node) ?? [] : [];
    view.update();
  }

  const view = {
    go(/** @type {string[]} */ rest) {
      selected = rest[0];
      view.update();
    },
    update() {
      const node = live.nodes.find((member) => member.id === selected || member.name === selected);
      if (node) timeline.set([node], [WINDOW_MS, null]);
      const running = runningNow(timeline.runHistory);
      render(root,
        h('h1', null, headline()),
        h('div.split', null,
          h('section.picture.large', null, ring(live.nodes, timeline.runHistory, { jobName: live.jobName, replicas, selected: node?.id }), legend(), replicaSelector(selectedJob, selectJob, replicas)),
          node ? detail(node, running.get(node.id) ?? [], preserve(timeline.element)) : h('aside.quiet', null, h('h2', null, 'Reading the diagram'),
            h('p', null, 'Nodes are arranged on the ring by key. Each slot’s task history extends outwards, from now at the node to two minutes ago at the edge. Running jobs are in the centre.'),
            h('p', null, 'Select a node to see its tasks, capacity and storage.'))),
        preserve(list));
      drawRows();
    },
    scroll: () => drawRows(),
  };
  return view;
}

/** @param {import('./api.js').Member} node */
export function nodeStateBadge(node) {
  return node.pause && node.state === 'alive'
    ? h('span.state.paused', { title: `Paused ${node.pause.description}` }, 'paused')
    : h(`span.state.${node.state}`, null, node.state);
}

/** @param {import('./api.js').Member} node */
function commandSupport(node) {
  if (!node.command_limitation) return node.version ? 'yes' : '';
  return { in_place: 'no sandbox', untraced: 'untraced' }[node.command_limitation.runs] ?? 'no';
}

function headline() {
  const count = (/** @type {string} */ state) => live.nodes.filter((node) => node.state === state).length;
  const others = ['suspect', 'draining', 'down', 'left'].filter(count).map((state) => `${count(state)} ${state}`);
  return `${pluralize(count('alive'), 'node')} alive${others.length ? `, ${others.join(', ')}` : ''}`;
}

/** @param {string} selectedJob @param {(job: string) => void} selectJob @param {string[]} replicas */
function replicaSelector(selectedJob, selectJob, replicas) {
  return h('p.choice', null, h('label', null, 'Show the replicas of ',
    h('select', { onchange: (/** @type {any} */ event) => selectJob(event.target.value), value: selectedJob },
      h('option', { value: '' }, 'a job …'), live.jobs.slice(0, 50).map((job) => h('option', { value: job.job, selected: job.job === selectedJob }, job.id)))),
    selectedJob && ` ${replicas.map(live.nodeName).join(', ')}`);
}

/** @param {import('./api.js').Member} node @param {import('./timeline.js').TimelineRun[]} running @param {Node} timeline */
function detail(node, running, timeline) {
  const isLocal = node.id === live.status.node;
  const { status } = live;
  const drain = async () => {
    if (!confirm(`${node.name} will finish its tasks, hand over its data and stop. Continue?`)) return;
    showToast(`${node.name} is draining`);
    await post(`/v1/nodes/${node.id}/drain`);
    refreshNow();
  };
  const request = (/** @type {string} */ action) => async () => {
    await post(`/v1/nodes/${node.id}/${action}`);
    refreshNow();
  };
  const canPause = node.state === 'alive' && (isLocal || node.role !== 'volunteer');
  const row = (/** @type {string} */ name, /** @type {import('./dom.js').Child} */ value) => value !== '' && value != null && [h('dt', null, name), h('dd', null, value)];
  return h('aside', { key: node.id },
    h('h2', null, node.name, ' ', nodeStateBadge(node), isLocal && h('small', null, ' serves this page')),
    timeline,
    running.length ? h('ul.runs', null, running.slice(0, 8).map((run) =>
      h('li', null, h('a', { href: `#/jobs/${run.job}` }, live.jobName(run.job)), run.tasks > 1 ? ` ${pluralize(run.tasks, 'short task')}` : ` task ${run.first}, for ${formatDuration(Date.now() - run.began)}`)))
      : h('p.quiet', null, node.state === 'down' ? `Unreachable for ${formatDuration(node.last_seen_ago_ms)}. Its tasks run on other nodes.`
        : node.state === 'left' ? `Left ${formatDuration(node.last_seen_ago_ms)} ago, after handing over its data.` : 'No running tasks.'),
    h('dl', null,
      row('Paused', node.pause?.description),
      row('Capacity', `${pluralize(node.slots, 'slot')}, ${bytes(node.memory_bytes)} of memory each`),
      row('Role', node.role),
      row('Commands', commandSupport(node)),
      row('Reason', node.command_limitation?.reason),
      row('Remedy', node.command_limitation?.remedy),
      row('Disk', node.disk && `${bytes(node.disk.used_bytes)} used of ${bytes(node.disk.capacity_bytes)}, ${bytes(node.disk.available_bytes)} available`),
      row('Architecture', node.arch),
      row('Labels', node.labels.filter((label) => !/^(system-fingerprint|commands-limited)=/.test(label)).join(', ')),
      row('Version', node.version),
      isLocal && row('Storage', `${bytes(status.blob_bytes)} of files, ${pluralize(status.jobs, 'job')}`),
      isLocal && row('Transferred', `${bytes(status.transfers.sent_bytes)} out, ${bytes(status.transfers.received_bytes)} in`),
      isLocal && row('Data directory', h('code', null, status.data)),
      row('Address', node.address && h('button.text', { onclick: () => copy(node.address, 'the address'), title: 'Copy' }, node.address))),
    canPause && (node.pause?.reason === 'user' ? actionButton('Resume', request('resume')) : actionButton('Pause', request('pause'))), ' ',
    node.state === 'alive' && actionButton('Drain …', drain));
}

/** @param {HTMLElement} list @param {string | undefined} selected */
function table(list, selected) {
  return h('table', null,
    h('thead', null, h('tr', null, ['Node', 'State', 'Commands', 'Slots', 'Memory', 'Free disk', 'Architecture', 'Version', 'Last seen'].map((title) => h('th', { scope: 'col' }, title)))),
    h('tbody', null, virtualRows(list.querySelector('tbody'), live.nodes, (node) => h('tr', { key: node.id, 'aria-selected': node.id === selected && 'true' },
      h('td', null, h('a', { href: `#/nodes/${node.id}` }, node.name)),
      h('td', null, nodeStateBadge(node)),
      h('td', { title: node.command_limitation?.reason }, commandSupport(node)),
      h('td.number', null, number(node.slots)),
      h('td.number', null, bytes(node.memory_bytes)),
      h('td.number', null, node.disk && bytes(node.disk.available_bytes)),
      h('td', null, node.arch),
      h('td', null, node.version),
      h('td.number', null, node.id === live.status.node ? 'this node' : `${formatDuration(node.last_seen_ago_ms)} ago`)))));
}
