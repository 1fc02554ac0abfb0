// The task panel: a task's status, the tail of its output (live while it runs), and its output files.

import { fetchBlob, get, query, request, readOutputTail, fetchTasks } from './api.js';
import { actionButton, bytes, showError, h, preserve, render, formatDuration } from './dom.js';
import { live } from './live.js';

const PREVIEW_BYTES = 256 * 1024;
const IMAGE_EXTENSIONS = /\.(png|jpe?g|gif|webp|avif|svg)$/i;
const TEXT_EXTENSIONS = /\.(txt|csv|json|jsonl|toml|ya?ml|md|log|html?|xml|tsv)$/i;
const OUTPUT_CHARS_MAX = 400_000;
/** Terminal escape sequences, such as colours. */
const ANSI_ESCAPES = /\x1b\[[0-9;?]*[ -/]*[@-~]/g;

export class TaskPanel {
  /** @param {string} job @param {(stage: number, index: number) => string} title */
  constructor(job, title) {
    this.job = job;
    this.title = title;
    this.element = h('section.panel', { key: 'task', 'aria-label': 'Selected task' });
    this.element.isSelfUpdating = true;
    /** @type {{ stage: number, index: number } | null} */
    this.selected = null;
    /** @type {import('./api.js').TaskRun | null} */
    this.run = null;
    this.captured = { stdout: '', stderr: '' };
    this.isRunning = false;
    this.isLoading = true;
    this.abortController = new AbortController();
    /** @type {Map<string, HTMLElement>} */
    this.previews = new Map();
  }

  /** @param {number} stage @param {number} index */
  select(stage, index) {
    if (this.selected?.stage === stage && this.selected.index === index) return;
    this.close();
    this.abortController = new AbortController();
    this.selected = { stage, index };
    [this.run, this.captured, this.isRunning, this.isLoading] = [null, { stdout: '', stderr: '' }, false, true];
    this.previews.clear();
    this.draw();
    this.followWithRetry(this.abortController.signal);
  }

  /** Follows the task, retrying while the node is unreachable. Connection errors are reported elsewhere. @param {AbortSignal} signal */
  followWithRetry(signal) {
    this.follow(signal).catch((error) => {
      this.isRunning = false;
      if (signal.aborted) return;
      if (error.status) showError(error);
      else setTimeout(() => this.followWithRetry(signal), 1000);
    });
  }

  close() {
    this.abortController.abort();
  }

  /** @param {number} stage @param {import('./api.js').TaskRun} run */
  isSelected(stage, run) {
    return this.selected?.stage === stage && this.selected.index >= run.first && this.selected.index < run.first + run.count;
  }

  /** Streams the task's output until the task finishes. @param {AbortSignal} signal */
  async follow(signal) {
    const { stage, index } = /** @type {{ stage: number, index: number }} */ (this.selected);
    const offsets = { stdout: 0, stderr: 0 };
    while (!signal.aborted) {
      const [next] = await fetchTasks(this.job, { stage, from: index || null }, 1, signal);
      // The node may have no record of an unfinished task, in which case the first record belongs to a later task.
      const run = next?.first <= index ? next : null;
      if (run?.state) {
        const [stdout, stderr] = await Promise.all([readOutputTail(run.stdout, run), readOutputTail(run.stderr, run)]);
        if (signal.aborted) return;
        Object.assign(this, { run, captured: { stdout, stderr }, isRunning: false, isLoading: false });
        return this.draw();
      }
      this.run = run;
      const chunk = await get(`/v1/jobs/${this.job}/live-output${query({ stage, task: index, ...offsets })}`, signal);
      if (!chunk.runs) Object.assign(offsets, { stdout: 0, stderr: 0 });
      if (chunk.runs && !this.isRunning) this.captured = { stdout: '', stderr: '' };
      [this.isRunning, this.isLoading] = [chunk.runs, false];
      for (const name of /** @type {const} */ (['stdout', 'stderr'])) {
        const { text, hex = '' } = chunk[name];
        offsets[name] += text != null ? new TextEncoder().encode(text).length : hex.length / 2;
        this.captured[name] = (this.captured[name] + (text ?? hex)).slice(-OUTPUT_CHARS_MAX);
      }
      this.draw();
      if (!chunk.runs) await new Promise((resolve) => setTimeout(resolve, 1000));
    }
  }

  draw() {
    const { selected, run, captured } = this;
    if (!selected) return;
    const failed = run?.state === 'failed';
    const state = run?.state ?? (this.isRunning ? 'running' : 'waiting');
    const streams = /** @type {const} */ ([['stderr', 'Standard error'], ['stdout', 'Standard output']]).filter(([name]) => captured[name]);
    if (!failed) streams.reverse();
    render(this.element,
      h('h2', null, this.title(selected.stage, selected.index), ' ', !this.isLoading && h(`span.state.${state}`, null, state)),
      run?.status && h(`p.task-status${failed ? '.bad' : ''}`, null, run.status, run.failed_on && !this.isRunning && ` on ${live.nodeName(run.failed_on)}`, run.attempts > 1 && `, after ${run.attempts} attempts`),
      run?.usage && h('p.quiet', null, `Used ${formatDuration(run.usage.run_ms)}`, run.usage.memory_bytes > 0 && ` and ${bytes(run.usage.memory_bytes)} of memory`, ` on ${live.nodeName(run.producer ?? '')}.`),
      streams.map(([name, title]) => [h('h3', null, title, ' ', run?.state && this.downloadButton(name)), this.output(title, captured[name])]),
      run?.truncation && h('p.quiet', null, run.truncation),
      !streams.length && h('p.quiet', null, this.isLoading ? 'Loading …' : run?.state ? 'No output.' : this.isRunning ? 'No output yet.' : 'Not running.'),
      !!run?.outputs.length && [h('h3', null, 'Files'), run.pack_list && h('p.quiet', null, 'The files are packed. “Download files” above has them all.'), h('ul.files', null, run.outputs.map((file) => this.file(file, run)))]);
  }

  /** @param {'stdout' | 'stderr'} stream */
  downloadButton(stream) {
    const { stage, index } = /** @type {{ stage: number, index: number }} */ (this.selected);
    const path = `/v1/jobs/${this.job}/logs${query({ stage, task: index, stderr: stream === 'stderr' })}`;
    return actionButton('Download', async () => saveAs(await (await request(path)).blob(), `task-${index}.${stream}`), '.small');
  }

  /** Renders an output stream, scrolled to its end unless the user has scrolled up. @param {string} title @param {string} text */
  output(title, text) {
    const box = h('pre.output', { key: title, tabindex: 0, 'aria-label': title }, text.replace(ANSI_ESCAPES, ''));
    const old = [...this.element.querySelectorAll('pre')].find((element) => /** @type {any} */ (element).key === title);
    if (!old || old.scrollTop + old.clientHeight >= old.scrollHeight - 30) {
      requestAnimationFrame(() => {
        const shown = old?.isConnected ? old : box;
        shown.scrollTop = shown.scrollHeight;
      });
    }
    return box;
  }

  /** @param {{ path: string, hash: string, len_bytes: number }} file @param {import('./api.js').TaskRun} run */
  file(file, { holders, released }) {
    if (released?.includes(file.hash)) return h('li', { key: file.path }, h('span', null, file.path), h('small', null, `${bytes(file.len_bytes)}, released to free disk space`));
    const fetch = () => fetchBlob(file.hash, holders);
    const save = async () => saveAs(await (await fetch()).blob(), file.path.split('/').pop() ?? file.path);
    const canPreview = file.len_bytes < 32e6 && (IMAGE_EXTENSIONS.test(file.path) || TEXT_EXTENSIONS.test(file.path));
    const loadPreview = async () => {
      const response = await fetch();
      this.previews.set(file.path, IMAGE_EXTENSIONS.test(file.path)
        ? h('img', { alt: file.path, src: await dataUrl(new Blob([await response.blob()], { type: imageMimeType(file.path) })) })
        : h('pre.file', { tabindex: 0 }, (await response.text()).slice(0, PREVIEW_BYTES)));
      this.draw();
    };
    const preview = this.previews.get(file.path);
    // Small images are previewed automatically.
    if (canPreview && !preview && IMAGE_EXTENSIONS.test(file.path) && file.len_bytes < 12e6) {
      this.previews.set(file.path, h('span', null, '…'));
      loadPreview().catch(() => this.previews.delete(file.path));
    }
    return h('li', { key: file.path }, h('span', null, file.path), h('small', null, bytes(file.len_bytes)),
      canPreview && !preview && actionButton('Preview', loadPreview, '.small'), actionButton('Download', save, '.small'), preview && preserve(preview));
  }
}

/** @param {string} path */
const imageMimeType = (path) => (/svg$/i.test(path) ? 'image/svg+xml' : `image/${path.split('.').pop()?.toLowerCase().replace('jpg', 'jpeg')}`);

/** @param {Blob} data @param {string} name */
export function saveAs(data, name) {
  const href = URL.createObjectURL(new Blob([data], { type: 'application/octet-stream' }));
  h('a', { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

/**
 * A `data:` URL has no origin. Under a `blob:` URL, a script in an SVG file could read the token once the user opens the image's URL.
 * @param {Blob} data @returns {Promise<string>}
 */
function dataUrl(data) {
  return new Promise((resolve, reject) => {
    const reader = new FileReader();
    reader.onload = () => resolve(String(reader.result));
    reader.onerror = () => reject(reader.error);
    reader.readAsDataURL(data);
  });
}
