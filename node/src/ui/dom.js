// DOM helpers, and number and time formatting. External data only ever becomes text or an attribute, never markup.

/** @typedef {Node | string | number | boolean | null | undefined | Child[]} Child */
/** @typedef {Record<string, any>} Props */

const HANDLERS = ['onclick', 'oninput', 'onchange', 'onsubmit', 'ontoggle', 'ondragover', 'ondrop'];
const SVG = 'http://www.w3.org/2000/svg';

/**
 * Creates an HTML element: `h('a.quiet', { href: '#/' }, 'home')`.
 * @param {string} tag @param {Props | null} [props] @param {...Child} children
 * @returns {any}
 */
export function h(tag, props, ...children) {
  return build(document.createElement(tag.split('.')[0] || 'div'), tag, props, children);
}

/**
 * Creates an SVG element, like `h`.
 * @param {string} tag @param {Props | null} [props] @param {...Child} children
 * @returns {any}
 */
export function svg(tag, props, ...children) {
  return build(document.createElementNS(SVG, tag.split('.')[0]), tag, props, children);
}

/** @param {any} element @param {string} tag @param {Props | null | undefined} props @param {Child[]} children */
function build(element, tag, props, children) {
  const classes = tag.split('.').slice(1).join(' ');
  if (classes) element.setAttribute('class', classes);
  for (const [name, value] of Object.entries(props ?? {})) {
    if (value == null || value === false) continue;
    if (name.startsWith('on') || name === 'key' || name === 'value') element[name] = value;
    else if (name.startsWith('--')) element.style.setProperty(name, value);
    else element.setAttribute(name, value === true ? '' : String(value));
  }
  element.append(...toNodes(children));
  return element;
}

/** @param {Child[]} children @returns {Node[]} */
function toNodes(children) {
  const present = /** @type {any[]} */ (children).flat(8).filter((child) => child != null && child !== false && child !== true);
  return present.map((child) => (child instanceof Node ? child : document.createTextNode(String(child))));
}

/**
 * Reconciles the children of `parent`. Unchanged nodes are left alone, which preserves focus, selection and scroll positions.
 * An element with a `key` is matched even if it moved. An element that is already mounted is never modified.
 * @param {Element} parent @param {...Child} children
 */
export function render(parent, ...children) {
  patch(parent, toNodes(children));
}

/**
 * A placeholder for an element that updates itself: the element is inserted once and never moved, since moving resets its scroll
 * position.
 * @param {Element} element
 */
export const preserve = (element) => Object.assign(document.createComment(''), { preserved: element });

/** @param {any} node @returns {any} */
function resolvePlaceholders(node) {
  if (node.preserved) return node.preserved;
  node.childNodes.forEach((/** @type {any} */ child) => child.preserved ? child.replaceWith(child.preserved) : resolvePlaceholders(child));
  return node;
}

/** @param {Node} parent @param {Node[]} wanted */
function patch(parent, wanted) {
  const keyed = new Map([...parent.childNodes].map((/** @type {any} */ child) => [child.key, child]));
  let cursor = parent.firstChild;
  for (const desired of /** @type {any[]} */ (wanted)) {
    const next = desired.preserved ?? desired;
    const old = next.parentNode === parent ? next : next.key ? keyed.get(next.key) : cursor;
    if (!old || !canReuse(old, next)) {
      parent.insertBefore(resolvePlaceholders(next), cursor);
    } else {
      if (old === cursor) cursor = old.nextSibling;
      else parent.insertBefore(old, cursor);
      if (old !== next) update(old, next);
    }
  }
  while (cursor) {
    const next = cursor.nextSibling;
    cursor.parentNode?.removeChild(cursor);
    cursor = next;
  }
}

/** @param {any} old @param {any} next */
const canReuse = (old, next) => old === next || (old.nodeName === next.nodeName && old.key === next.key && !old.isSelfUpdating);

/** @param {any} old @param {any} next */
function update(old, next) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.data !== next.data) old.data = next.data;
    return;
  }
  const isRetained = (/** @type {string} */ name) => next.hasAttribute(name) || name === 'open' || (name === 'disabled' && old.isPending);
  for (const { name } of [...old.attributes]) if (!isRetained(name)) old.removeAttribute(name);
  for (const { name, value } of [...next.attributes]) {
    if (old.getAttribute(name) === value) continue;
    // The content security policy forbids setting the `style` attribute, but allows `cssText`.
    if (name === 'style') old.style.cssText = value;
    else old.setAttribute(name, value);
  }
  for (const name of HANDLERS) if (old[name] !== next[name]) old[name] = next[name];
  if ('value' in next && old !== document.activeElement && old.value !== next.value) old.value = next.value;
  patch(old, [...next.childNodes]);
}

/** Extra rows of a virtualized table that are rendered above and below the viewport. */
const OVERSCAN_ROWS = 8;

/**
 * Renders only the table rows near the viewport, with spacers for the rest. All rows must have the same height.
 * @template T
 * @param {Element | null} body The table's body, once it exists. @param {T[]} items @param {(item: T) => Element} row
 */
export function virtualRows(body, items, row) {
  const { top = 0 } = body?.getBoundingClientRect() ?? {};
  const height = /** @type {any} */ (body?.querySelector('tr:not(.gap)'))?.offsetHeight || 36;
  const from = Math.min(items.length, Math.max(0, Math.floor(-top / height) - OVERSCAN_ROWS));
  const to = Math.min(items.length, from + Math.ceil(innerHeight / height) + 2 * OVERSCAN_ROWS);
  const gap = (/** @type {string} */ key, /** @type {number} */ count) =>
    count > 0 && h('tr.gap', { key, 'aria-hidden': 'true', '--height': `${count * height}px` }, h('td', null));
  return [gap('before', from), items.slice(from, to).map(row), gap('after', items.length - to)];
}

const numberFormat = new Intl.NumberFormat('en');

/** @param {number} count */
export const number = (count) => numberFormat.format(count);

/** `1 task`, `3 tasks`. @param {number} count @param {string} noun */
export const pluralize = (count, noun) => `${number(count)} ${noun}${count === 1 ? '' : 's'}`;

/** @param {number} count */
export function bytes(count) {
  const units = ['B', 'kB', 'MB', 'GB', 'TB'];
  const unit = Math.min(units.length - 1, count ? Math.floor(Math.log10(count) / 3) : 0);
  const value = count / 1000 ** unit;
  return `${unit && value < 10 ? value.toFixed(1) : Math.round(value)} ${units[unit]}`;
}

/** @param {number} ms */
export function formatDuration(ms) {
  if (ms < 1000) return `${Math.max(0, Math.round(ms))} ms`;
  const seconds = ms / 1000;
  if (seconds < 10) return `${seconds.toFixed(1)} s`;
  if (seconds < 90) return `${Math.round(seconds)} s`;
  const minutes = Math.round(seconds / 60);
  if (minutes < 90) return `${minutes} min`;
  const hours = Math.round(minutes / 60);
  return hours < 48 ? `${hours} h` : `${Math.round(hours / 24)} days`;
}

/** Whether times are shown in UTC instead of the browser's time zone. */
export const timeZone = {
  get utc() { return localStorage.getItem('utc') === 'yes'; },
  set utc(on) { localStorage.setItem('utc', on ? 'yes' : 'no'); },
};

/** Cached, because creating a format costs a hundred times as much as using it. @type {Map<string, Intl.DateTimeFormat>} */
const timeFormats = new Map();

/** @param {number | string} time @param {boolean} [withDate] */
export function formatTime(time, withDate = false) {
  const key = `${withDate} ${timeZone.utc}`;
  let format = timeFormats.get(key);
  if (!format) {
    const date = withDate ? /** @type {const} */ ({ year: 'numeric', month: 'short', day: 'numeric' }) : {};
    const options = { ...date, hour: '2-digit', minute: '2-digit', second: '2-digit', hourCycle: 'h23' };
    if (timeZone.utc) Object.assign(options, { timeZone: 'UTC', timeZoneName: 'short' });
    timeFormats.set(key, (format = new Intl.DateTimeFormat('en-GB', /** @type {any} */ (options))));
  }
  return format.format(new Date(time));
}

/** A relative time such as `5 s ago`, with the exact time as a tooltip. @param {string} time */
export function relativeTime(time) {
  const ms = Date.now() - Date.parse(time);
  const label = ms < 5000 ? 'now' : `${ms < 90_000 ? `${Math.round(ms / 1000)} s` : formatDuration(ms)} ago`;
  return h('time', { datetime: time, title: formatTime(time, true) }, label);
}

const HUES = [255, 165, 75, 310, 205, 125, 345, 50];
/** @type {Map<string, number>} */
const hues = new Map();

/**
 * A job's colour: one of eight, excluding the red used for failures. Jobs that are shown together get different colours.
 * @param {string} id
 */
export function colour(id) {
  if (!hues.has(id)) hues.set(id, hues.size % HUES.length);
  return `oklch(var(--job-lightness) 0.13 ${HUES[hues.get(id) ?? 0]})`;
}

const dark = matchMedia('(prefers-color-scheme: dark)');
export const isDark = () => dark.matches;

/** A job's colour for a canvas, which cannot use CSS variables. @param {string} id @param {number} alpha @param {boolean} isDark */
export function canvasColour(id, alpha, isDark) {
  return colour(id).replace('var(--job-lightness)', isDark ? '0.74' : '0.62').replace(')', ` / ${alpha})`);
}

/** A state label with a distinct symbol, so that it does not rely on colour alone. @param {string} state */
export const stateBadge = (state) => h(`span.state.${state}`, null, state);

/** A progress bar with one segment per terminal task state. @param {{ tasks: number, done: number, failed: number, cancelled: number }} of */
export function progress({ tasks, done, failed, cancelled }) {
  const part = (/** @type {string} */ name, /** @type {number} */ count) =>
    count > 0 && svg(`rect.${name}`, { height: '100%', width: `${Math.max(0.8, (100 * count) / tasks)}%`, x: `${offset(name)}%` });
  const offset = (/** @type {string} */ name) => (100 * (name === 'done' ? 0 : name === 'failed' ? done : done + failed)) / tasks;
  const label = `${number(done)} of ${pluralize(tasks, 'task')} done${failed ? `, ${number(failed)} failed` : ''}`;
  return svg('svg.progress', { role: 'img', 'aria-label': label }, part('done', done), part('failed', failed), part('cancelled', cancelled));
}

/** A button that is disabled while its action is pending, and reports errors. @param {string} label @param {() => Promise<any>} work @param {string} [kind] */
export function actionButton(label, work, kind = '') {
  const onclick = async (/** @type {any} */ { currentTarget: button }) => {
    button.isPending = button.disabled = true;
    await work().catch(showError);
    button.isPending = button.disabled = false;
  };
  return h(`button${kind}`, { type: 'button', onclick }, label);
}

/** Shows text between backticks as code. @param {string} text */
export const withInlineCode = (text) => text.split('`').map((part, index) => (index % 2 ? h('code', null, part) : part));

/** Shows a notification for a few seconds. @param {string} text @param {string} [kind] */
export function showToast(text, kind = '') {
  const toast = h(`p${kind}`, null, withInlineCode(text));
  document.getElementById('toasts')?.append(toast);
  setTimeout(() => toast.remove(), 4000 + 60 * text.length);
}

/** @param {any} error */
export const showError = (error) => showToast(error.hint ? `${error.message} (hint: ${error.hint})` : error.message, '.bad');

/** @param {string} text @param {string} what */
export async function copy(text, what) {
  // Browsers offer the clipboard only on localhost and with TLS.
  if (!navigator.clipboard) return void prompt(`Copy ${what}`, text);
  await navigator.clipboard.writeText(text);
  showToast(`Copied ${what}`);
}
