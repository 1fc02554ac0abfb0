#!/usr/bin/env node
// Browser test of the dashboard against a real three-node swarm, one node of which is killed.
//
// Usage: ui.mjs SWARM [--quick | --screenshots DIR]
// SWARM is the swarm binary. Needs Node.js, and Chromium in the PATH or in $CHROMIUM; without them it is skipped, or with CI=true fails.
// playwright-core and axe-core are installed from npm into target/ui on first use. --quick takes a few seconds and checks one node
// with a failed job; --screenshots only takes the README's two screenshots.
// With $UI_FILES=node/src/ui the dashboard is served from that directory, so changes can be tested without a rebuild.
// All child processes are killed by pid on exit.

import assert from 'node:assert/strict';
import { execFileSync, spawn, spawnSync } from 'node:child_process';
import { once } from 'node:events';
import { cpSync, existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { createRequire } from 'node:module';
import { tmpdir } from 'node:os';
import { join, resolve } from 'node:path';
import { fileURLToPath } from 'node:url';
import { gunzipSync } from 'node:zlib';

const LIBRARIES = ['playwright-core@1.66.1', 'axe-core@4.14.1'];
const NAMES = ['attic-pi', 'lab-2', 'laptop', 'tiny'];
/** A name of the first node under which the browser treats its pages as those of another machine. */
const REMOTE_HOST = 'attic.test';
/** The timeout of each step, generous enough for slow machines. */
const STEP_TIMEOUT_MS = 300_000;

const root = fileURLToPath(new URL('../..', import.meta.url));
const [binary, option, directory] = process.argv.slice(2);
const swarm = resolve(binary ?? join(root, 'target/release/swarm'));
const chromium = process.env.CHROMIUM ?? ['chromium', 'chromium-browser', 'google-chrome'].map(which).find(Boolean);
const work = mkdtempSync(join(tmpdir(), 'swarm-ui-'));
const processes = [];
process.on('exit', () => {
  processes.forEach((process) => process.kill('SIGKILL'));
  rmSync(work, { recursive: true, force: true });
});

if (!chromium) skip('Chromium not found; install it or set $CHROMIUM');
const { playwright, axe } = loadLibraries();
const browserFlags = [`--host-resolver-rules=MAP ${REMOTE_HOST} 127.0.0.1`, ...(process.getuid() === 0 ? ['--no-sandbox'] : [])];
const browser = await playwright.chromium.launch({ executablePath: chromium, args: browserFlags });

const first = await start(0, ...(option === '--quick' ? ['--allow-commands', 'any', '--http-host', REMOTE_HOST] : []));
if (option === '--quick') {
  await quickTest();
  await browser.close();
  process.exit(0);
}
const address = readFileSync(join(work, '0.out'), 'utf8').match(/^listen (\S+)/m)[1];
const others = [await start(1, '--bootstrap', address), await start(2, '--bootstrap', address)];
await waitUntil('three nodes know each other', () => list(0, 'nodes').filter((node) => node.state === 'alive').length === 3);
submitFailingJob(1);
await (option === '--screenshots' ? takeScreenshots(resolve(directory)) : fullTest());
await browser.close();
process.exit(0);

async function quickTest() {
  submitFailingJob(0);
  const { page, faults: pageErrors, foreign: crossOriginRequests } = await open(await browser.newContext({ viewport: { width: 1400, height: 900 } }));
  await checkMachineIsListed(page);
  await openFailedTaskOutput(page);
  await checkAccessibility(page, '');
  await checkClosedViewDoesNotDraw(page);
  await checkNodeIsPaused(page);
  await checkFormSubmitsJob(page);
  await checkFormRunsPackedProgram(page);
  await checkFormWorksFromAnotherAddress();
  await checkJobShowsItsTasks(page);
  await checkJobsAreRemoved(page);
  await checkStreamedRunIsOneJob(page);
  await checkOutputsAreDownloaded(page);
  await checkLaterGenerationIsShown(page);
  await checkRetriedRunIsDelivered(page);
  await checkWaitingJobIsFound(page);
  await checkFormAgreesWithJobFile(page);
  await checkLimitedNodeIsExplained(page);
  assert.deepEqual([crossOriginRequests, pageErrors], [[], []], 'no request leaves the origin, and no script fails');
  await checkTokenIsNotLeaked(page);
}

/** Submits the second item only once the first has run, which makes it a part of its own. */
async function checkStreamedRunIsOneJob(page) {
  const cwd = join(work, 'streamed');
  mkdirSync(cwd);
  const env = { ...process.env, XDG_STATE_HOME: join(work, 'state') };
  const client = spawn(swarm, ['--node', join(work, '0'), 'run', '--name', 'streamed', 'echo {}; test {} = a'], { cwd, env, stdio: ['pipe', 'pipe', 'ignore'] });
  processes.push(client);
  client.stdin.write('a\n');
  await once(client.stdout, 'data');
  client.stdin.end('b\n');
  await once(client, 'exit');

  await page.evaluate(() => { location.hash = '#/jobs'; });
  await page.getByRole('link', { name: /^streamed/ }).click();
  await page.getByText('1 of 2 tasks done, 1 failed').waitFor();
  await page.locator('a.task', { hasText: '(b)' }).waitFor();
  await page.getByRole('link', { name: '1–1' }).click();
  await page.locator('a.task', { hasText: '(a)' }).waitFor();
  report('a streamed run is listed once, and shows the tasks of all its parts');
}

async function checkOutputsAreDownloaded(page) {
  await openNewJob(page, 'packed-up', { command: ['sh', '-c', 'seq 100000 | gzip; echo $0 > item.txt', '{{ item }}'], each: { items: ['a', '{{ x }}'] } });
  const panel = page.getByRole('region', { name: 'Selected task' });
  await panel.getByText('binary data').waitFor();
  const output = await download(page, panel.getByRole('heading', { name: 'Standard output' }).getByRole('button'));
  assert.match(gunzipSync(output).toString(), /^1\n[^]*\n100000\n$/);
  assert.deepEqual(await download(page, page.getByRole('button', { name: 'Download output' })), Buffer.concat([output, output]));
  assert.equal(await downloadFiles(page), 'a\n{{ x }}\n');

  run(0, 'rm', '@last');
  await page.getByRole('heading', { name: 'Job not found' }).waitFor();
  report('binary output and all files are downloaded, and a removed job is not shown any more');
}

async function checkLaterGenerationIsShown(page) {
  const script = 'test $0 = rotten && { echo bad fruit >&2; exit 1; }; echo $0 > fruit; test $0 = root && printf "rotten\\nripe\\n" > tasks.jsonl; true';
  await openNewJob(page, 'tree', { command: ['sh', '-c', script, '{{ item }}'], each: { items: ['root'] }, dynamic: true }, { max_failures: 1 });
  await page.getByRole('heading', { name: /^tree.*failed$/ }).waitFor();
  await page.getByRole('region', { name: 'Status explanation' }).getByText('bad fruit').waitFor();
  await goTo(page, 'jobs');
  await page.getByRole('link', { name: 'tree', exact: true }).click();
  await page.getByRole('region', { name: 'Selected task' }).getByText('bad fruit').waitFor();
  assert.equal(await downloadFiles(page), 'root\nripe\n');
  await page.getByRole('link', { name: 'Overview' }).click();
  await page.locator('.failure').getByText('bad fruit').waitFor();
  report('a job with dynamic tasks shows the failure of a later generation');
}

async function checkRetriedRunIsDelivered(page) {
  const cwd = join(work, 'retried');
  mkdirSync(cwd);
  const options = { cwd, env: { ...process.env, XDG_STATE_HOME: join(work, 'state') } };
  const command = (...args) => execFileSync(swarm, ['--node', join(work, '0'), ...args], options);
  command('run', '--name', 'retried', 'echo {} > out', ':::', 'again');
  rmSync(join(cwd, 'out'));
  const original = list(0, 'ls')[0];
  await goTo(page, `jobs/${original.job}`);
  page.once('dialog', (dialog) => dialog.accept());
  await page.getByRole('button', { name: 'Run again' }).click();
  await page.waitForURL((url) => !url.hash.includes(original.job));
  await page.getByRole('heading', { name: /^retried.*done$/ }).waitFor();
  const advice = await page.locator('code', { hasText: 'swarm attach' }).innerText();
  assert.equal(await page.getByText('Job file').count(), 0);
  command(...advice.split(' ').slice(1));
  assert.equal(readFileSync(join(cwd, 'out'), 'utf8'), 'again\n');
  report('the page of a retried run has the command that delivers its files');
}

/** Searches for a job and for one of its many items, on a phone. */
async function checkWaitingJobIsFound(page) {
  const items = Array.from({ length: 50_000 }, (_, index) => (index === 41_234 ? 'The Pin' : `straw ${index}`));
  writeFileSync(join(work, 'hay.txt'), items.join('\n'));
  await openNewJob(page, 'needle', { command: ['true'], each: { lines: 'hay.txt' }, where: { require: ['label.zone = nowhere'] } });
  await page.setViewportSize({ width: 360, height: 640 });
  await goTo(page, 'jobs?state=waiting&name=NEEDLE');
  const link = page.getByRole('row', { name: /^needle.*waiting/ }).getByRole('link');
  await link.waitFor();
  for (const tab of await page.getByRole('navigation', { name: 'Pages' }).getByRole('link').all()) {
    const { x, width } = await tab.boundingBox();
    assert(x + width <= 360, `${await tab.innerText()} is off the screen`);
  }
  const [tab] = await Promise.all([page.context().waitForEvent('page'), link.click({ modifiers: ['Control'] })]);
  await tab.getByRole('heading', { name: /^needle/ }).waitFor();
  await tab.close();

  await link.click();
  await page.getByLabel('Find an item').fill('pin');
  await page.getByRole('link', { name: 'main[41234] (The Pin)' }).click();
  const heading = page.getByRole('heading', { name: /^main\[41234\].*waiting/ });
  const { y } = await heading.boundingBox();
  assert(y > 0 && y < 640, 'the task is on the screen');

  await page.setViewportSize({ width: 1400, height: 900 });
  await page.route('**/v1/runs?job=*', (route) => route.abort());
  await page.getByText('This page was last updated').waitFor();
  await page.unroute('**/v1/runs?job=*');
  await page.getByRole('button', { name: 'Cancel' }).click();
  await page.getByRole('button', { name: 'Run the remaining tasks' }).waitFor();
  await page.getByText('No task ran to its end.').waitFor();
  report('a waiting job and one of 50,000 items are found, and stale data is marked');
}

async function checkFormAgreesWithJobFile(page) {
  const text = page.getByLabel('Job file');
  const command = page.getByLabel('Shell command');
  const add = async (name, content) => {
    await page.locator('.drop').getByLabel('Files').setInputFiles({ name, mimeType: 'text/plain', buffer: Buffer.from(content) });
    await page.locator('.files').getByText(name).waitFor();
  };
  await goTo(page, 'submit');
  await command.fill(`throw.wasm 1000 'two words'`);
  assert.match(await text.inputValue(), /wasm = "throw.wasm"\nargs = \["1000", "two words"\]/);
  await command.fill('');
  assert.doesNotMatch(await text.inputValue(), /throw/);
  await command.fill('cat config.toml');
  await add('config.toml', 'colour = "blue"\n');
  assert.match(await text.inputValue(), /cat config.toml[^]*inputs."config.toml"/);

  const edited = `${await text.inputValue()}where.require = ["label.zone = nowhere"]\n`;
  await text.fill(edited);
  await add('notes.txt', 'hello\n');
  assert.deepEqual([await text.inputValue(), await command.isDisabled()], [edited, true]);
  await page.locator('.bad[role=status]', { hasText: 'no node can run it' }).waitFor();
  await page.getByRole('button', { name: 'Replace it with the form' }).click();
  assert.match(await text.inputValue(), /inputs."notes.txt"/);
  report('the form and the job file never disagree silently');
}

/** Submits a job with one stage, and opens its page. */
async function openNewJob(page, name, task, options = {}) {
  writeFileSync(join(work, 'new.json'), JSON.stringify({ name, ...options, task: { main: task } }));
  await goTo(page, `jobs/${JSON.parse(run(0, 'submit', '-o', 'json', join(work, 'new.json'))).job}`);
}

function goTo(page, path) {
  return page.evaluate((hash) => { location.hash = hash; }, `#/${path}`);
}

async function download(page, button) {
  const [file] = await Promise.all([page.waitForEvent('download'), button.click()]);
  return readFileSync(await file.path());
}

/** Returns the contents of all output files of the open job, one after the other. */
async function downloadFiles(page) {
  return execFileSync('tar', ['-xO'], { input: await download(page, page.getByRole('button', { name: 'Download files' })), encoding: 'utf8' });
}

/** Binds the node's port from another process while the page is still open. */
async function checkTokenIsNotLeaked(page) {
  // A request whose proof preceded the kill may still be on its way until the page notices.
  const isNoticed = page.waitForEvent('requestfailed', { predicate: (request) => request.url().includes('/proof/') });
  first.kill('SIGKILL');
  await Promise.all([once(first, 'exit'), isNoticed]);
  const receivedTokens = [];
  const impostor = createServer((request, response) => {
    receivedTokens.push(request.headers.authorization);
    response.end('{}');
  }).listen(new URL(page.url()).port, '127.0.0.1');
  await page.getByText('another process has taken the node’s port').waitFor();
  impostor.close();
  assert.deepEqual(receivedTokens.filter(Boolean), [], 'no token is sent to another process');
  report('the page does not send its token to a process that takes the node’s port');
}

async function checkMachineIsListed(page) {
  const cells = /^attic-pi .*alive 0 of 2 \d+ % [\d.]+ [MG]B of [\d.]+ [MGT]B 100 % idle: no job is waiting$/;
  await page.getByRole('region', { name: 'Machines' }).getByRole('row', { name: cells }).waitFor();
  report('the first page shows a machine with its slots, CPU, memory and speed, and why it is idle');
}

/** Navigates from the overview to the output of a failed task. */
async function openFailedTaskOutput(page) {
  await page.locator('.failure').getByRole('link', { name: 'lost-page', exact: true }).click();
  await page.getByRole('region', { name: 'Selected task' }).getByText('/in/nothing: No such file').waitFor();
  report('the output of a failed task is one click away');
}

/** Removes a job with a large input on the Storage page, and prunes the failed one. Each is declined first. */
async function checkJobsAreRemoved(page) {
  writeFileSync(join(work, 'wordcount/large.txt'), 'word '.repeat(1_000_000));
  writeFileSync(join(work, 'wordcount/large.toml'), 'name = "large"\n[task.count]\nwasm = "count.wasm"\ninputs.text = { file = "large.txt" }\noutputs = ["counts.txt"]\nargs = ["/in/text"]\n');
  run(0, 'submit', '--wait', join(work, 'wordcount/large.toml'));
  await checkAccessibility(page, 'storage');
  await page.setViewportSize({ width: 1400, height: 900 });
  const row = page.getByRole('row', { name: /large-.* 5\.\d MB/ });
  await row.waitFor();
  const names = () => list(0, 'ls').map((job) => job.name);
  const answer = async (button, question, reply) => {
    const asked = page.waitForEvent('dialog').then(async (dialog) => {
      assert.match(dialog.message(), question);
      await dialog[reply]();
    });
    await Promise.all([asked, button.click()]);
  };
  const [remove, prune] = [row.getByRole('button', { name: 'Delete …' }), page.getByRole('button', { name: 'Prune …' })];
  await page.getByLabel('Age', { exact: true }).selectOption('of any age');
  await answer(remove, /^Delete large-/, 'dismiss');
  await answer(prune, /^Delete 2 jobs/, 'dismiss');
  assert.deepEqual(names(), ['large', 'lost-page']);
  await answer(remove, /^Delete large-/, 'accept');
  await row.waitFor({ state: 'detached' });
  assert.deepEqual(names(), ['lost-page']);
  await answer(prune, /^Delete 1 job/, 'accept');
  await waitUntil('the failed job is pruned', () => names().length === 0);
  report('jobs are removed and pruned, but only after a confirmation');
}

/** Uploads a module and a text on the Files page, and runs one on the other with the form. */
async function checkFormSubmitsJob(page) {
  writeFileSync(join(work, 'two words.txt'), 'form form');
  await page.evaluate(() => { location.hash = '#/files'; });
  await page.getByLabel('Upload files').setInputFiles([join(work, 'wordcount/count.wasm'), join(work, 'two words.txt')]);
  await page.getByRole('cell', { name: 'two words.txt' }).waitFor();

  await checkAccessibility(page, 'submit');
  await page.getByLabel('Job name').fill('from-form');
  await page.getByLabel('Shell command').fill('count.wasm');
  await page.getByLabel('Items').fill('/in/two words.txt');
  await page.getByLabel('Output files').fill('counts.txt');
  await page.getByLabel('Memory per task').fill('64MiB');
  for (const name of ['count.wasm', 'two words.txt']) await page.getByRole('checkbox', { name }).check();
  await page.getByText('from-form is valid: 1 task').waitFor();
  await page.getByRole('button', { name: 'Submit' }).click();
  await page.waitForURL(/#\/jobs\/\w+/);
  run(0, 'wait', '@last');
  assert.match(run(0, 'get', '@last', '-'), /2\s+form|form\s+2/);
  await page.evaluate(() => { location.hash = '#/'; });
  run(0, 'rm', '@last');
  report('the form submits a job with stored files');
}

/** Submits a command with a file from a page that is not a secure context, and so lacks some of the browser's functions. */
async function checkFormWorksFromAnotherAddress() {
  const { page, faults: pageErrors } = await open(await browser.newContext(), REMOTE_HOST);
  assert.equal(await page.evaluate('isSecureContext'), false);
  writeFileSync(join(work, 'names.txt'), 'cleo\nanna\n');
  await page.getByRole('link', { name: 'Submit', exact: true }).click();
  await page.getByLabel('Job name').fill('sorted');
  await page.getByLabel('Shell command').fill('sort names.txt > sorted.txt');
  await page.getByLabel('Output files').fill('sorted.txt');
  let finishUpload;
  const isUploaded = new Promise((resolve) => { finishUpload = resolve; });
  await page.route(/plan=true/, (route) => isUploaded.then(() => route.continue()).catch(() => {}));
  await page.locator('.drop').getByLabel('Files').setInputFiles(join(work, 'names.txt'));
  await page.getByText('names.txt', { exact: true }).waitFor();
  await page.getByText('checking the job with 10 B').waitFor();
  finishUpload();
  await page.getByText('sorted is valid: 1 task').waitFor();
  await page.getByRole('button', { name: 'Submit' }).click();
  await page.waitForURL(/#\/jobs\/\w+/);
  await page.getByRole('button', { name: 'Preview' }).click();
  await page.getByText('anna\ncleo').waitFor();
  const shown = page.waitForEvent('dialog').then(async (dialog) => {
    await dialog.dismiss();
    return dialog.defaultValue();
  });
  await page.getByTitle('Copy the job ID').click();
  assert.match(await shown, /^sorted-/);
  assert.deepEqual(pageErrors, []);
  await page.close();
  run(0, 'rm', '@last');
  report('the form submits a command with a file from an address other than localhost');
}

/** Opens a job of which one task has failed, and the last one does not end. */
async function checkJobShowsItsTasks(page) {
  const script = 'case $0 in rotten.png) echo broken header >&2; exit 3 ;; huge.png) sleep 600 ;; *) echo $0 ;; esac';
  const items = ['a.png', 'b.png', 'c.png', 'rotten.png', 'huge.png'];
  const task = { command: ['sh', '-c', script, '{{ item }}'], each: { items } };
  writeFileSync(join(work, 'photos.json'), JSON.stringify({ name: 'photos', task: { resize: task } }));
  // Whether a node merges short tasks into one run depends on its speed, unless the resolution is coarse.
  const timelineUrl = /\/v1\/runs\?/;
  await page.route(timelineUrl, (route) => route.continue({ url: route.request().url().replace(/step_ms=\d+/, 'step_ms=600000') }));
  run(0, 'submit', join(work, 'photos.json'));
  await page.evaluate((job) => { location.hash = `#/jobs/${job}`; }, list(0, 'ls')[0].job);
  await page.getByText(/3 of 5 tasks done, 1 failed; about .* left/).waitFor();
  await page.getByText(/Slowest: resize\[4\] \(huge.png\)/).waitFor();
  await page.getByRole('img', { name: /^Task timeline/ }).waitFor();
  await page.locator('a.task:first-child', { hasText: 'resize[3] (rotten.png)' }).click();
  await page.getByRole('region', { name: 'Selected task' }).getByText('broken header').waitFor();
  await page.evaluate(() => { location.hash = '#/'; });
  run(0, 'rm', '--force', '@last');
  await page.unroute(timelineUrl);
  report('a job shows its remaining time and its straggler, and names its tasks by their items, failed ones first');
}

/** Runs a command whose program the node can only get from the environment that is pasted into the form. */
async function checkFormRunsPackedProgram(page) {
  const bin = join(work, 'bin');
  mkdirSync(bin);
  writeFileSync(join(bin, 'greet'), '#!/bin/sh\necho "hello $1"\n', { mode: 0o755 });
  const packed = execFileSync(swarm, ['--node', join(work, '0'), 'pack'], {
    input: JSON.stringify({ programs: ['sh', 'greet'] }),
    env: { ...process.env, PATH: `${bin}:${process.env.PATH}` },
    encoding: 'utf8',
  });
  rmSync(bin, { recursive: true });

  await page.evaluate(() => { location.hash = '#/submit'; });
  await page.getByLabel('Job name').fill('packed');
  await page.getByLabel('Shell command').fill('greet "$1"');
  await page.getByLabel('Items').fill('anna');
  await page.getByLabel('Container image').fill('alpine');
  await page.getByRole('status').getByText('environment must be a table').waitFor();
  await page.getByLabel('Container image').fill(packed);
  await page.getByText('packed is valid: 1 task').waitFor();
  await page.getByRole('button', { name: 'Submit' }).click();
  await page.waitForURL(/#\/jobs\/\w+/);
  run(0, 'wait', '@last');
  assert.equal(run(0, 'logs', '@last'), 'hello anna\n');
  await page.evaluate(() => { location.hash = '#/'; });
  run(0, 'rm', '@last');
  report('the form runs a command in a packed environment');
}

/** Delays a response for the Storage page until the user has gone to another page. */
async function checkClosedViewDoesNotDraw(page) {
  const request = new Promise((resolve) => { page.route('**/v1/disk-usage/jobs', resolve, { times: 1 }); });
  await page.evaluate(() => { location.hash = '#/storage'; });
  const delayed = await request;
  const closedView = await page.locator('main').elementHandle();
  await page.evaluate(() => { location.hash = '#/submit'; });
  await page.getByLabel('Job name').waitFor();
  await delayed.continue();
  await page.waitForFunction((view) => view.querySelector('[aria-label=Age]'), closedView);
  assert.ok(await page.getByLabel('Job name').isVisible(), 'the form is still shown');
  await page.evaluate(() => { location.hash = '#/'; });
  report('a closed page does not draw over the next one');
}

/** Starts a node that runs no commands, and compares its page with `swarm nodes`. */
async function checkLimitedNodeIsExplained(page) {
  await start(1, '--bootstrap', readFileSync(join(work, '0.out'), 'utf8').match(/^listen (\S+)/m)[1]);
  const member = () => list(0, 'nodes').find((node) => node.name === NAMES[1]);
  await waitUntil('the second node is known', () => member()?.command_limitation);
  const { command_limitation: limitation } = member();
  await page.getByRole('link', { name: 'Overview' }).click();
  const row = page.getByRole('row', { name: /^lab-2 .* [MGT]B .* runs no commands: / });
  await row.getByRole('link', { name: NAMES[1] }).click();
  await page.getByText(limitation.reason).waitFor();
  await page.getByText(limitation.remedy).waitFor();
  report('a node that runs no commands is shown with the reason and the remedy');
}

/** Pauses and resumes a node with the buttons of its page. */
async function checkNodeIsPaused(page) {
  const member = () => list(0, 'nodes').find((node) => node.name === NAMES[0]);
  const pauseOf = () => member().pause;
  await page.evaluate((id) => { location.hash = `#/nodes/${id}`; }, member().id);
  await page.getByRole('button', { name: 'Pause' }).click();
  await page.getByText('by a user').waitFor();
  assert.equal(pauseOf().reason, 'user');
  await page.getByRole('button', { name: 'Resume' }).click();
  await waitUntil('the node is resumed', () => pauseOf() === undefined);
  report('a node is paused and resumed');
}

/** Submits a job that one node has too few slots for, and looks for that node on the job's page. */
async function checkExcludedNodeIsNamed(page) {
  const small = await start(3, '--bootstrap', address);
  await waitUntil('the small node is known', () => list(0, 'nodes').some((node) => node.name === NAMES[3]));
  cpSync(join(root, 'examples/fractal'), join(work, 'wide'), { recursive: true });
  const file = join(work, 'wide/job.toml');
  writeFileSync(file, readFileSync(file, 'utf8').replace('"fractal"', '"wide"').replace('[task.tile]', '[task.tile]\nresources.slots = 2'));
  run(0, 'submit', file);
  await page.getByRole('link', { name: 'Overview' }).click();
  await page.getByText(/running tile on attic-pi, lab-2, laptop only: tiny has only 1 slot/).waitFor();
  await page.getByRole('row', { name: /^tiny .* idle: left out of wide, because it has only 1 slot/ }).waitFor();
  await page.getByRole('heading', { name: /^1 job is running on [123] of 4 nodes/ }).waitFor();
  await page.locator('article').getByRole('link', { name: 'wide', exact: true }).click();
  await page.getByRole('list', { name: 'Nodes that are left out' }).getByText('tiny has only 1 slot (for tile)').waitFor();
  await checkAccessibility(page, `jobs/${list(0, 'ls')[0].job}`);
  await page.setViewportSize({ width: 1400, height: 900 });
  small.kill('SIGTERM');
  await once(small, 'exit');
  report('a node that is left out is named, and not counted as working');
}

async function fullTest() {
  const context = await browser.newContext({ viewport: { width: 1400, height: 900 } });
  const { page, faults: pageErrors, foreign: crossOriginRequests } = await open(context);
  await checkExcludedNodeIsNamed(page);
  submitFractalJobs();
  await page.getByRole('link', { name: 'Overview' }).click();
  await openFailedTaskOutput(page);

  await page.getByRole('link', { name: 'Overview' }).click();
  await page.getByText('No warnings').waitFor();
  others[1].kill('SIGKILL');
  const killed = Date.now();
  await page.getByRole('link', { name: /^laptop is (down|unresponsive)$/ }).waitFor();
  const elapsedMs = Date.now() - killed;
  assert(elapsedMs < 3000, `a killed node was shown after ${elapsedMs} ms`);
  report(`a killed node is shown after ${elapsedMs} ms`);

  for (const path of ['', 'nodes', 'jobs', 'submit', 'storage', 'files', 'swarm', `jobs/${list(0, 'ls')[0].job}`]) await checkAccessibility(page, path);
  report('axe-core finds nothing serious on any page, light and dark, wide and narrow');

  first.kill('SIGKILL');
  await page.getByText('attic-pi is not responding').waitFor();
  await start(0);
  await page.getByText('attic-pi is not responding').waitFor({ state: 'detached' });
  report('the page reports a lost connection, and recovers when the node is back');
  assert.deepEqual([crossOriginRequests, pageErrors], [[], []], 'no request leaves the origin, and no script fails');
}

/** Checks accessibility, in light and dark and at two widths. */
async function checkAccessibility(page, path) {
  const here = new URL(page.url());
  await page.goto(`${here.origin}/#/${path}`);
  await page.locator('main h1').waitFor();
  for (const [colorScheme, width] of [['light', 1400], ['dark', 360]]) {
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize({ width, height: 900 });
    const { violations } = await page.evaluate(`${axe}; axe.run(document, { resultTypes: ['violations'] })`);
    const serious = violations.filter(({ impact }) => ['serious', 'critical'].includes(impact));
    assert.deepEqual(serious.map(({ id, nodes }) => [id, nodes[0].html]), [], `${path || 'overview'}, ${colorScheme}, ${width} pixels`);
    const scrollWidth = await page.evaluate('document.documentElement.scrollWidth');
    assert(scrollWidth <= width, `${path || 'overview'} is ${scrollWidth} pixels wide on a screen of ${width}`);
  }
}

async function takeScreenshots(directory) {
  mkdirSync(directory, { recursive: true });
  const context = await browser.newContext({ viewport: { width: 1280, height: 960 }, colorScheme: 'light' });
  const { page } = await open(context);
  await page.getByText('/in/nothing: No such file').waitFor();
  submitFractalJobs();
  const job = list(0, 'ls').find((job) => job.name === 'fractal');
  await waitUntil('much of the picture is rendered', () => list(0, 'ls').find((known) => known.job === job.job).done > 12);
  await page.screenshot({ path: join(directory, 'overview.png') });
  await page.emulateMedia({ colorScheme: 'dark' });
  await waitUntil('the picture is rendered', () => list(0, 'ls').find((known) => known.job === job.job).state === 'done');
  await page.goto(`${new URL(page.url()).origin}/#/jobs/${job.job}/stitch/0`);
  await page.getByRole('img', { name: 'poster.png' }).waitFor();
  await page.screenshot({ path: join(directory, 'job.png') });
  report(`two screenshots are in ${directory}`);
}

/** Opens the first node's dashboard, and records script errors and cross-origin requests. */
async function open(context, hostname = '127.0.0.1') {
  const files = process.env.UI_FILES;
  const file = (url) => join(resolve(files), new URL(url).pathname.replace(/^\/$/, 'index.html'));
  if (files) await context.route((url) => existsSync(file(url)), (route) => route.fulfill({ path: file(route.request().url()) }));
  const page = await context.newPage();
  context.setDefaultTimeout(STEP_TIMEOUT_MS);
  const [pageErrors, crossOriginRequests] = [[], []];
  const printed = run(0, 'ui', '--print').trim().split(/\s+/).find((word) => word.startsWith('http'));
  const url = Object.assign(new URL(printed), { hostname }).href;
  page.on('pageerror', (error) => pageErrors.push(error.message));
  page.on('request', (request) => {
    const { origin, protocol } = new URL(request.url());
    if (origin !== new URL(url).origin && !['data:', 'blob:'].includes(protocol)) crossOriginRequests.push(request.url());
  });
  await page.goto(url);
  await page.locator('main h1').waitFor();
  return { page, faults: pageErrors, foreign: crossOriginRequests };
}

/** Submits a job with one failing task. */
function submitFailingJob(number) {
  cpSync(join(root, 'examples/wordcount'), join(work, 'wordcount'), { recursive: true });
  writeFileSync(join(work, 'wordcount/job.toml'), `name = "lost-page"
description = "One of its input files is missing."
max_failures = 2
[task.count]
wasm = "count.wasm"
array = "0..8"
inputs.text = { file = "job.toml" }
outputs = ["counts.txt"]
args = ["{{ '/in/nothing' if index == 5 else '/in/text' }}"]
`);
  run(number, 'submit', join(work, 'wordcount/job.toml'));
}

/** Submits two long-running jobs. */
function submitFractalJobs() {
  cpSync(join(root, 'examples/fractal'), join(work, 'fractal'), { recursive: true });
  const small = readFileSync(join(work, 'fractal/job.toml'), 'utf8');
  const sized = (edge) => small.replaceAll('0..4', `0..${edge}`).replaceAll('"4"', `"${edge}"`).replace('16 tiles', `${edge * edge} tiles`);
  writeFileSync(join(work, 'fractal/job.toml'), sized(6));
  writeFileSync(join(work, 'fractal/wall.toml'), sized(8).replace('"fractal"', '"wallpaper"'));
  run(2, 'submit', join(work, 'fractal/wall.toml'));
  run(0, 'submit', join(work, 'fractal/job.toml'));
}

async function start(number, ...flags) {
  const out = join(work, `${number}.out`);
  rmSync(out, { force: true });
  const args = ['start', '--data', join(work, `${number}`), '--name', NAMES[number], '--slots', NAMES[number] === 'tiny' ? '1' : '2', '--listen', '/ip4/127.0.0.1/tcp/0', '--open', ...flags];
  const node = spawn('sh', ['-c', 'exec "$0" "$@" > "$OUT" 2>&1', swarm, ...args], { env: { ...process.env, OUT: out }, stdio: 'ignore' });
  processes.push(node);
  await waitUntil(`${NAMES[number]} is ready`, () => existsSync(out) && /^ready$/m.test(readFileSync(out, 'utf8')));
  return node;
}

/** Runs a `swarm` command against a node. */
function run(number, ...args) {
  return execFileSync(swarm, ['--node', join(work, `${number}`), ...args], { encoding: 'utf8', stdio: ['ignore', 'pipe', 'inherit'] });
}

function list(number, command) {
  return JSON.parse(run(number, command, '-o', 'json')).items;
}

async function waitUntil(description, condition) {
  for (const deadline = Date.now() + STEP_TIMEOUT_MS; !condition();) {
    assert(Date.now() < deadline, `timed out waiting until ${description}`);
    await new Promise((resolve) => setTimeout(resolve, 300));
  }
}

function loadLibraries() {
  const prefix = join(root, 'target/ui');
  const load = createRequire(join(prefix, 'any.js'));
  try {
    if (!existsSync(join(prefix, 'node_modules/axe-core'))) {
      mkdirSync(prefix, { recursive: true });
      execFileSync('npm', ['install', '--silent', '--no-save', '--prefix', prefix, ...LIBRARIES], { stdio: 'inherit' });
    }
    return { playwright: load('playwright-core'), axe: readFileSync(load.resolve('axe-core/axe.min.js'), 'utf8') };
  } catch (error) {
    return skip(`cannot install the npm packages: ${error.message}`);
  }
}

function which(name) {
  return (process.env.PATH ?? '').split(':').map((directory) => join(directory, name)).find(existsSync);
}

function skip(reason) {
  const reported = spawnSync(join(root, '.ci/skip'), ['missing', 'dashboard', reason], { stdio: 'inherit' });
  process.exit(reported.status ?? 1);
}

function report(text) {
  process.stdout.write(`dashboard: ${text}\n`);
}
