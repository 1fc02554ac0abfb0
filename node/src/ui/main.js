// The dashboard's entry point: routing, connection status and the login form.

import { setToken, takeTokenFromUrl } from './api.js';
import { showError, h, render } from './dom.js';
import { startLiveUpdates, live, refreshNow } from './live.js';
import { files } from './files.js';
import { job } from './job.js';
import { jobs } from './jobs.js';
import { nodes } from './nodes.js';
import { overview } from './overview.js';
import { storage } from './storage.js';
import { submit } from './submit.js';
import { swarm } from './swarm.js';

/** @typedef {{ update: () => void, scroll?: () => void, close?: () => void }} View */
/** @type {[string, string, (root: HTMLElement, rest: string[], query: URLSearchParams) => View][]} */
const PAGES = [
  ['', 'Overview', overview],
  ['nodes', 'Nodes', nodes],
  ['jobs', 'Jobs', (root, rest, query) => (rest.length ? job(root, rest, query.get('part')) : jobs(root, query))],
  ['submit', 'Submit', submit],
  ['storage', 'Storage', storage],
  ['files', 'Files', files],
  ['swarm', 'Swarm', swarm],
];

let main = /** @type {HTMLElement} */ (document.querySelector('main'));
const head = /** @type {HTMLElement} */ (document.querySelector('header'));
const notice = /** @type {HTMLElement} */ (document.getElementById('notice'));
/** @type {View | null} */
let view = null;
let currentRoute = '';

function route() {
  const [path, search = ''] = location.hash.replace(/^#\/?/, '').split('?');
  const [name, ...rest] = path.split('/').map(decodeURIComponent);
  const page = PAGES.find(([pageName]) => pageName === name) ?? PAGES[0];
  const nextRoute = [page[0], page[0] === 'jobs' ? rest[0] : '', new URLSearchParams(search).get('part')].join('/');
  if (nextRoute === currentRoute && view && 'go' in view) {
    /** @type {any} */ (view).go(rest, new URLSearchParams(search));
  } else {
    view?.close?.();
    // A request of the closed view may still finish and draw, so the new view gets a new element.
    const emptyMain = /** @type {HTMLElement} */ (main.cloneNode());
    main.replaceWith(emptyMain);
    main = emptyMain;
    view = page[2](main, rest, new URLSearchParams(search));
    if (currentRoute) {
      scrollTo(0, 0);
      main.focus({ preventScroll: true });
    }
  }
  currentRoute = nextRoute;
  update();
}

function update() {
  const { status, connectionError } = live;
  const current = currentRoute.split('/')[0];
  render(head,
    h('a.mark', { href: '#/', 'aria-label': 'swarm' }, h('img', { src: 'icon.svg', alt: '', width: 22, height: 22 }), 'swarm'),
    h('nav', { 'aria-label': 'Pages' }, PAGES.map(([name, title]) =>
      h('a', { href: `#/${name}`, 'aria-current': name === current && 'page' }, title))),
    h(`p.link${connectionError ? '.lost' : ''}`, { title: status?.data },
      connectionError ? 'not connected' : status ? h('span', null, 'connected to ', h('b', null, status.name)) : 'connecting'));
  render(notice, connectionError && (isAuthError(connectionError) ? loginForm(connectionError) : h('p', null, h('b', null, `${status?.name ?? 'The node'} is not responding. `),
    status ? 'This page shows the last known state. Other nodes keep running, and the page updates when the node is back.' : 'The page loads when the node responds.')));
  document.title = [PAGES.find(([name]) => name === current)?.[1], status?.name ?? 'swarm'].join(' · ');
  main.classList.toggle('stale', connectionError != null);
  if (status) view?.update();
}

/** @param {import('./api.js').ApiError} error */
const isAuthError = (error) => error.status === 401 || error.status === 403;

/** @param {import('./api.js').ApiError} error */
function loginForm(error) {
  const logIn = (/** @type {Event} */ event) => {
    event.preventDefault();
    const text = /** @type {any} */ (event.target).token.value.trim();
    setToken(text.split('#token=').pop()).then(refreshNow, showError);
  };
  return h('form.login', { key: 'login', onsubmit: logIn },
    h('p', null, h('b', null, 'A token is required. '), 'On the node’s machine, ', h('code', null, 'swarm ui'), ' opens this page with a token. Or paste the output of ',
      h('code', null, 'swarm ui --print'), '.'),
    h('label', null, 'Link or token ', h('input', { name: 'token', type: 'password', autocomplete: 'off', required: true })),
    h('button', null, 'Log in'), h('small', null, error.message));
}

/**
 * A tab that this page opens gets a copy of its token, unlike one that the browser opens. Storage that all tabs share would also be
 * open to a page of another process that takes the node's port.
 * @param {MouseEvent} event
 */
function openInNewTab(event) {
  const link = /** @type {Element} */ (event.target).closest('a[href^="#/"]');
  if (!link || !(event.button === 1 || (event.button === 0 && (event.ctrlKey || event.metaKey)))) return;
  event.preventDefault();
  const tab = open(/** @type {string} */ (link.getAttribute('href')));
  if (tab) tab.opener = null;
}

addEventListener('click', openInNewTab);
addEventListener('auxclick', openInNewTab);
addEventListener('hashchange', () => {
  takeTokenFromUrl().then(refreshNow, showError);
  route();
});
document.addEventListener('scroll', () => view?.scroll?.(), { passive: true });
document.addEventListener('visibilitychange', () => !document.hidden && refreshNow());
// If the one-time link was already used, a tab that has a token keeps it.
takeTokenFromUrl().catch(showError).finally(() => {
  route();
  startLiveUpdates(update);
});
