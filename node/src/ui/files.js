// The Files page: lists this node's blobs, and lets the user upload, download, pin and unpin them.

import { request, fetchBlob, get, post, query } from './api.js';
import { actionButton, relativeTime, bytes, showError, copy, h, showToast, pluralize, render } from './dom.js';
import { live } from './live.js';
import { saveAs } from './task.js';

const PAGE_SIZE = 200;

/** @param {HTMLElement} root @returns {import('./main.js').View} */
export function files(root) {
  /** @type {{ hash: string, name?: string, len_bytes: number, pinned: boolean, used: boolean, claimed: string }[] | null} */
  let blobs = null;
  let shown = PAGE_SIZE;
  let requestedAt = 0;

  async function refresh() {
    requestedAt = Date.now();
    blobs = (await get('/v1/retained-blobs')).items.sort((/** @type {any} */ a, /** @type {any} */ b) => (a.claimed < b.claimed ? 1 : -1));
    draw();
  }

  async function upload(/** @type {any} */ event) {
    for (const file of [...event.target.files]) {
      const { hash } = await post('/v1/blobs', { body: file });
      await post(`/v1/retained-blobs/${hash}${query({ name: file.name })}`);
      showToast(`${file.name} uploaded and pinned: blake3:${hash.slice(0, 12)}…`, '.good');
    }
    await refresh();
  }

  const togglePin = (/** @type {any} */ entry) => async () => {
    await request(`/v1/retained-blobs/${entry.hash}`, { method: entry.pinned ? 'DELETE' : 'POST' });
    await refresh();
  };

  function draw() {
    const all = blobs ?? [];
    const size = all.reduce((sum, entry) => sum + entry.len_bytes, 0);
    const warning = live.status?.blob_store_full_reason;
    render(root,
      h('h1', null, blobs ? `${pluralize(all.length, 'file')} on ${live.status?.name}, ${bytes(size)}` : 'Files'),
      warning && h('p.bad', null, warning),
      h('p.quiet', null, 'Modules, inputs and results, addressed by content hash. A file that is neither pinned nor used by a job is removed after an hour.'),
      h('p', null, h('label', null, 'Upload files ', h('input', { type: 'file', multiple: true, onchange: (/** @type {any} */ event) => upload(event).catch(showError) }))),
      h('div.wide', { tabindex: 0, role: 'region', 'aria-label': 'Files' }, h('table', null,
        h('thead', null, h('tr', null, ['Name', 'Hash', 'Size', 'Retention', 'Last used', 'Actions'].map((title) => h('th', { scope: 'col' }, title)))),
        h('tbody', null, all.slice(0, shown).map((entry) => h('tr', { key: entry.hash },
          h('td', null, entry.name),
          h('td', null, h('button.text', { title: 'Copy the full hash', onclick: () => copy(`blake3:${entry.hash}`, 'the hash') }, `${entry.hash.slice(0, 20)}…`)),
          h('td.number', null, bytes(entry.len_bytes)),
          h('td', null, [entry.pinned && 'pinned', entry.used && 'used by a job'].filter(Boolean).join(', ') || h('span.quiet', null, 'temporary')),
          h('td', null, relativeTime(entry.claimed)),
          h('td', null, actionButton(entry.pinned ? 'Unpin' : 'Pin', togglePin(entry), '.small'), ' ',
            actionButton('Download', async () => saveAs(await (await fetchBlob(entry.hash, [])).blob(), entry.name ?? entry.hash.slice(0, 16)), '.small'))))))),
      all.length > shown && h('p', null, h('button', { onclick: () => { shown += PAGE_SIZE; draw(); } }, 'Show more')));
  }

  return {
    update() {
      if (!blobs) draw();
      if (Date.now() - requestedAt > 5000) refresh().catch(() => {});
    },
  };
}
