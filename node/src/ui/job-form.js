// The form of the Submit page, which writes a job file for one command or module.

import { get } from './api.js';
import { bytes, h, render, showError } from './dom.js';

/**
 * @typedef {{ name: string, program: string, environment: string, items: string, outputs: string, slots: string, memory: string, gpus: string }} Fields
 * @typedef {{ hash: string, name: string, len_bytes: number }} StoredFile
 */

/**
 * Creates the form. It draws itself, so that it keeps what the user has typed.
 * @param {(jobFile: string) => void} onChange @param {() => string[]} droppedPaths
 * @returns {{ element: HTMLFieldSetElement, update: () => void, hasProgram: () => boolean }} `update` writes the job file again.
 */
export function jobForm(onChange, droppedPaths) {
  /** @type {Fields} */
  const fields = { name: 'job', program: '', environment: '', items: '', outputs: '', slots: '', memory: '', gpus: '' };
  /** @type {Set<StoredFile>} */
  const selected = new Set();
  const update = () => onChange(jobFile(fields, [...selected], droppedPaths()));

  /** @param {keyof Fields} name @param {string} label @param {Record<string, any>} [props] @param {string} [tag] */
  const field = (name, label, props = {}, tag = 'input') => h('label', null, h('span', null, label), h(tag, {
    value: fields[name], spellcheck: 'false', ...props,
    oninput: (/** @type {any} */ event) => { fields[name] = event.target.value; update(); },
  }));

  /** @param {StoredFile} file */
  const checkbox = (file) => h('label.choice', null, h('input', {
    type: 'checkbox',
    onchange: (/** @type {any} */ event) => { if (event.target.checked) selected.add(file); else selected.delete(file); update(); },
  }), file.name, h('small', null, bytes(file.len_bytes)));

  const picker = h('div');
  get('/v1/retained-blobs').then(({ items }) => {
    const files = items.filter((/** @type {any} */ blob) => blob.name).sort((/** @type {StoredFile} */ a, /** @type {StoredFile} */ b) => a.name.localeCompare(b.name));
    render(picker, files.length ? files.map(checkbox) : h('p.quiet', null, 'Files that you upload on the ', h('a', { href: '#/files' }, 'Files'), ' page appear here.'));
  }).catch(showError);

  const element = h('fieldset.form', { key: 'form', 'aria-label': 'Job' },
    field('name', 'Job name'),
    field('program', 'Shell command, or a .wasm file and its arguments', { placeholder: 'sort "$1" > sorted.txt' }),
    field('environment', 'Container image or programs: the output of swarm pack', { placeholder: '{"environment": …}' }),
    h('p.quiet', null, 'Without it, the command uses what is installed on the nodes. For an image, run ',
      h('code', null, `echo '{"image": "docker://alpine"}' | swarm pack`), ' in a terminal.'),
    field('items', 'Items: one task for each line, which it gets as $1', { rows: 4 }, 'textarea'),
    field('outputs', 'Output files, separated by commas', { placeholder: 'sorted.txt' }),
    h('fieldset', null, h('legend', null, 'Stored files for every task'), picker),
    h('div.row', null,
      field('slots', 'CPUs per task', { type: 'number', min: 1, placeholder: '1' }),
      field('memory', 'Memory per task', { placeholder: '2GiB' }),
      field('gpus', 'GPUs per task', { type: 'number', min: 0, step: 'any', placeholder: '0' })));
  element.isSelfUpdating = true;
  return { element, update, hasProgram: () => !!fields.program.trim() };
}

/** @param {Fields} fields @param {StoredFile[]} stored @param {string[]} dropped */
function jobFile(fields, stored, dropped) {
  const command = fields.program.trim();
  const [program = '', ...words] = splitWords(command);
  const isModule = program.endsWith('.wasm');
  const items = fields.items.split('\n').filter((line) => line.trim());
  const itemArguments = items.length ? ['{{ item }}'] : [];
  const outputs = fields.outputs.split(',').map((path) => path.trim()).filter(Boolean);
  const resources = [fields.slots && `slots = ${fields.slots}`, fields.memory && `memory = ${toml(fields.memory)}`, Number(fields.gpus) && `gpu = ${fields.gpus}`].filter(Boolean);
  const storedModule = stored.find((file) => file.name === program);
  const moduleArguments = words.some((word) => word.includes('$1'))
    ? words.map((word) => asText(word).replaceAll('$1', '{{ item }}'))
    : [...words.map(asText), ...itemArguments];
  const input = (/** @type {string} */ name, /** @type {string} */ source) => !(isModule && name === program) && `inputs.${toml(name)} = { ${source}${isModule ? '' : ', here = "copy"'} }`;

  const lines = [
    isModule ? `wasm = ${toml(storedModule ? `blake3:${storedModule.hash}` : program)}` : command && `command = ${toml(['sh', '-c', asText(command), 'sh', ...itemArguments])}`,
    fields.environment.trim() && `environment = ${toml(packedEnvironment(fields.environment))}`,
    isModule && moduleArguments.length && `args = ${toml(moduleArguments)}`,
    items.length && `each = { items = ${toml(items)} }`,
    ...stored.map((file) => input(file.name, `blob = "blake3:${file.hash}"`)),
    ...dropped.map((path) => input(path, `file = ${toml(path)}`)),
    outputs.length && `outputs = ${toml(outputs)}`,
    resources.length && `resources = { ${resources.join(', ')} }`,
  ];
  return `name = ${toml(fields.name)}\n\n[task.main]\n${lines.filter(Boolean).join('\n')}\n`;
}

/** Escapes braces, which would start a template. @param {string} text */
const asText = (text) => text.replaceAll('{{', '{{ "{{" }}');

/** Splits a line at the spaces that are not in quotes. @param {string} line */
const splitWords = (line) => (line.match(/(?:"[^"]*"|'[^']*'|\S)+/g) ?? []).map((word) => word.replace(/"([^"]*)"|'([^']*)'/g, '$1$2'));

/** The environment in the output of `swarm pack`. Other text is returned as it is, so that validation rejects it. @param {string} text */
function packedEnvironment(text) {
  try {
    return JSON.parse(text).environment ?? text;
  } catch {
    return text;
  }
}

/** Writes a JSON value as an inline TOML value. @param {any} value @returns {string} */
function toml(value) {
  if (Array.isArray(value)) return `[${value.map(toml).join(', ')}]`;
  if (value === null || typeof value !== 'object') return JSON.stringify(value);
  return `{ ${Object.entries(value).map(([key, item]) => `${toml(key)} = ${toml(item)}`).join(', ')} }`;
}
