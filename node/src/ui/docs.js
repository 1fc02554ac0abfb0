// The API explorer at /docs: renders the node's OpenAPI document and sends requests.

import { verifyNodeKnowsToken } from './api.js';

const notice = /** @type {HTMLElement} */ (document.getElementById('notice'));
const token = /** @type {HTMLInputElement} */ (document.getElementById('token'));
const operations = /** @type {HTMLElement} */ (document.getElementById('operations'));

/** @param {string} name @param {Record<string, any>} properties @param {(Node | string)[]} children */
function element(name, properties, ...children) {
  const created = Object.assign(document.createElement(name), properties);
  created.append(...children);
  return created;
}

/** @param {string} path @param {RequestInit} [options] */
const request = (path, options = {}) =>
  verifyNodeKnowsToken(token.value).then(() => fetch(path, { ...options, headers: { ...options.headers, authorization: `Bearer ${token.value}` } }));

/** A short description of a schema. @param {any} schema @returns {string} */
function describeSchema(schema) {
  if (schema?.$ref) return schema.$ref.split('/').pop();
  if (schema?.type === 'array') return `list of ${describeSchema(schema.items)}`;
  if (schema?.anyOf) return schema.anyOf.map(describeSchema).join(' or ');
  return [schema?.type ?? 'anything'].flat().join(' or ');
}

/** @param {any} body */
const describeContent = (body) => Object.entries(body?.content ?? {}).map(([contentType, { schema }]) => (schema ? `${describeSchema(schema)} (${contentType})` : contentType)).join(', ');

/** @param {string} method @param {string} path @param {any} operation */
function renderOperation(method, path, operation) {
  const fields = (operation.parameters ?? []).map((/** @type {any} */ parameter) => {
    const input = element('input', { name: parameter.name, required: parameter.required, placeholder: describeSchema(parameter.schema) });
    return { of: parameter, input, line: element('p', {}, element('label', {}, `${parameter.name} `, input), ` ${parameter.schema?.description ?? ''}`) };
  });
  const body = operation.requestBody && element('textarea', { rows: 6, cols: 80, ariaLabel: 'Request body' });
  const contentType = Object.keys(operation.requestBody?.content ?? {})[0];
  const output = element('pre', { role: 'status' });
  const send = async (/** @type {Event} */ event) => {
    event.preventDefault();
    let url = path;
    const query = new URLSearchParams();
    for (const { of: parameter, input } of fields) {
      if (parameter.in === 'path') url = url.replace(`{${parameter.name}}`, encodeURIComponent(input.value));
      else if (input.value) query.set(parameter.name, input.value);
    }
    output.textContent = '…';
    const options = { method, ...(body && { body: body.value, headers: { 'content-type': contentType } }) };
    const response = await request(`${url}${query.size ? `?${query}` : ''}`, options).catch(() => null);
    const text = response ? await response.text() : '';
    const json = response?.headers.get('content-type')?.includes('json') && !text.includes('\n');
    output.textContent = response ? `${response.status} ${response.statusText}\n\n${json ? JSON.stringify(JSON.parse(text), null, 2) : text}` : 'The node is not responding.';
  };
  const responses = Object.entries(operation.responses).filter(([status]) => status !== 'default');
  return element('details', {},
    element('summary', {}, element('code', {}, `${method.toUpperCase()} ${path}`), ` ${operation.summary}`),
    element('form', { onsubmit: send }, ...fields.map((/** @type {any} */ { line }) => line),
      ...(body ? [element('p', {}, `Request body: ${describeContent(operation.requestBody)}`), body] : []),
      element('p', {}, `Responses: ${responses.map(([status, response]) => `${status} ${describeContent(response)}`).join(', ')}`),
      element('button', {}, 'Send'), output));
}

async function loadDocument() {
  sessionStorage.setItem('token', token.value);
  const response = await request('v1/openapi.json').catch((error) => error);
  if (!response.ok) {
    notice.textContent = response.message ?? 'A valid token is required.';
    return;
  }
  notice.textContent = '';
  const groups = /** @type {Record<string, Node[]>} */ ({});
  for (const [path, methods] of Object.entries((await response.json()).paths)) {
    for (const [method, operation] of Object.entries(methods)) (groups[operation.tags[0]] ??= []).push(renderOperation(method, path, operation));
  }
  operations.replaceChildren(...Object.entries(groups).map(([name, all]) => element('section', {}, element('h2', {}, name), ...all)));
}

token.value = sessionStorage.getItem('token') ?? '';
token.onchange = loadDocument;
loadDocument();
