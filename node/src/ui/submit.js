// The Submit page: fill in a form or drop files, validate the job, and submit it.

import { post, randomHex } from './api.js';
import { actionButton, bytes, showError, h, preserve, showToast, pluralize, render, withInlineCode } from './dom.js';
import { jobForm } from './job-form.js';

const EXAMPLE = `name = "hello"

[task.hello]
wasm = "hello.wasm"
`;

/** What tells a job file from other TOML files. */
const TASK_TABLE = /^\s*(\[\s*task\s*[.\]]|task\s*[.=])/m;

/** @param {HTMLElement} root @returns {import('./main.js').View} */
export function submit(root) {
  /** @type {Map<string, File>} */
  const files = new Map();
  const text = h('textarea', { key: 'text', spellcheck: 'false', 'aria-label': 'Job file', value: EXAMPLE });
  text.isSelfUpdating = true;
  let validation = { text: '', kind: '' };
  let debounceTimer = 0;
  let latestValidation = new AbortController();
  text.oninput = () => {
    useForm(false);
    scheduleValidation();
  };

  /** The form cannot show every job file, so it is disabled once that has been edited. @param {boolean} isUsed */
  function useForm(isUsed) {
    generator.element.disabled = !isUsed;
    if (isUsed) generator.update();
    draw();
  }

  function onFilesChanged() {
    if (!generator.element.disabled && generator.hasProgram()) generator.update();
    validate();
  }

  const scheduleValidation = () => {
    clearTimeout(debounceTimer);
    debounceTimer = setTimeout(validate, 400);
  };

  const generator = jobForm((jobFile) => {
    text.value = jobFile;
    scheduleValidation();
  }, () => [...files.keys()]);

  function form() {
    const form = new FormData();
    form.append('job', new File([text.value], 'job.toml', { type: 'text/toml' }));
    for (const [path, file] of files) form.append(path, file, path);
    return form;
  }

  /** Each validation uploads the files, which may take minutes. */
  async function validate() {
    latestValidation.abort();
    const { signal } = (latestValidation = new AbortController());
    if (files.size) {
      validation = { text: `checking the job with ${bytes([...files.values()].reduce((sum, file) => sum + file.size, 0))} of files …`, kind: '' };
      draw();
    }
    try {
      const plan = await post('/v1/jobs?plan=true', { body: form(), signal });
      const stages = plan.stages.map((/** @type {any} */ stage) =>
        `${stage.name}: ${pluralize(stage.tasks, 'task')}${stage.unschedulable_reason ? `, but no node can run it: ${stage.unschedulable_reason}` : ''}`);
      const canRun = !plan.stages.some((/** @type {any} */ stage) => stage.unschedulable_reason);
      validation = { text: [`${plan.name} is valid: ${pluralize(plan.tasks, 'task')}`, ...stages, ...plan.excluded_nodes.map((/** @type {import('./api.js').ExcludedNode} */ node) => `left out: ${node.name} ${node.reason}`)].join('\n'), kind: canRun ? '.good' : '.bad' };
    } catch (/** @type {any} */ error) {
      if (signal.aborted) return;
      const diagnostics = (error.diagnostics ?? []).map((/** @type {any} */ diagnostic) => `${diagnostic.line ? `line ${diagnostic.line}${diagnostic.column ? `, column ${diagnostic.column}` : ''}: ` : ''}${diagnostic.message}`);
      validation = { text: (diagnostics.length ? diagnostics : [error.message, error.hint && `hint: ${error.hint}`].filter(Boolean)).join('\n'), kind: '.bad' };
    }
    draw();
  }

  async function send() {
    const job = await post('/v1/jobs', { body: form(), headers: { 'idempotency-key': randomHex() } });
    showToast(`Submitted: ${job.id}`, '.good');
    location.hash = `#/jobs/${job.job}`;
  }

  /** @param {[string, File][]} found */
  async function add(found) {
    const hasCommonRoot = found.every(([path]) => path.includes('/') && path.split('/')[0] === found[0][0].split('/')[0]);
    for (const [path, file] of found) {
      const name = hasCommonRoot ? path.slice(path.indexOf('/') + 1) : path;
      const content = /^[^/]*\.toml$/.test(name) ? await file.text() : '';
      if (TASK_TABLE.test(content) && (generator.element.disabled || !generator.hasProgram())) {
        text.value = content;
        useForm(false);
      } else {
        files.set(name, file);
      }
    }
    onFilesChanged();
  }

  const drop = async (/** @type {DragEvent} */ event) => {
    event.preventDefault();
    const entries = [...(event.dataTransfer?.items ?? [])].map((item) => item.webkitGetAsEntry());
    await add((await Promise.all(entries.map(walk))).flat()).catch(showError);
  };
  const onFilesSelected = (/** @type {any} */ event) =>
    add([...event.target.files].map((file) => [file.webkitRelativePath || file.name, file])).catch(showError);

  function draw() {
    const allowDrop = (/** @type {DragEvent} */ event) => event.preventDefault();
    const dropZone = h('div.drop', { ondragover: allowDrop, ondrop: drop }, h('p', null, 'Drop a directory here, or a job file and the files that it references.'),
      h('p', null, h('label', null, 'Files ', h('input', { type: 'file', multiple: true, onchange: onFilesSelected })), ' ',
        h('label', null, 'Directory ', h('input', { type: 'file', webkitdirectory: true, onchange: onFilesSelected }))));
    render(root, h('h1', null, 'Submit a job'), dropZone, h('div.columns', null,
      h('section', null, h('h2', null, 'Describe the job'),
        h('p', { key: 'unused', hidden: !generator.element.disabled }, 'The job file is used, not this form. ', h('button.small', { onclick: () => useForm(true) }, 'Replace it with the form')),
        preserve(generator.element)),
      h('section', null, h('h2', null, 'Or edit its job file'), preserve(text), h('h2', null, 'Dropped files'),
        files.size ? h('ul.files', null, [...files].map(([path, file]) => h('li', null, h('span', null, path), h('small', null, bytes(file.size)),
          h('button.small', { onclick: () => { files.delete(path); onFilesChanged(); } }, 'Remove')))) : h('p.quiet', null, 'No files yet.'),
        validation.text && h(`pre.output${validation.kind}`, { role: 'status' }, withInlineCode(validation.text)),
        h('p', null, actionButton('Submit', send, '.main')))));
  }

  draw();
  return { update() {}, close() { clearTimeout(debounceTimer); latestValidation.abort(); } };
}

/** All files below a dropped entry, with their paths. @param {any} entry @returns {Promise<[string, File][]>} */
async function walk(entry) {
  if (!entry) return [];
  if (entry.isFile) return [[entry.fullPath.slice(1), await new Promise((resolve, reject) => entry.file(resolve, reject))]];
  const reader = entry.createReader();
  const found = [];
  for (;;) {
    const batch = /** @type {any[]} */ (await new Promise((resolve, reject) => reader.readEntries(resolve, reject)));
    if (!batch.length) return (await Promise.all(found.map(walk))).flat();
    found.push(...batch);
  }
}
