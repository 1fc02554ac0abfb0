// The job page: an explanation of the job's state, its stages, timeline and tasks, and each task's output and files.

import { request, get, post, fetchTasks, query } from './api.js';
import { actionButton, relativeTime, bytes, colour, showError, copy, h, preserve, number, progress, showToast, pluralize, render, formatDuration, stateBadge, withInlineCode } from './dom.js';
import { ItemLabels } from './item-labels.js';
import { live, refreshNow } from './live.js';
import { PART_LABEL, decidingPart, fetchParts, isFinished } from './parts.js';
import { stageGraph } from './stages.js';
import { confirmAndRemove } from './storage.js';
import { TaskPanel, saveAs } from './task.js';
import { RunHistory, Timeline } from './timeline.js';
import { parseReason, shownState, taskLink, taskName } from './explanation.js';

const PAGE_SIZE = 60;
const EXPLAIN_EVERY_MS = 3000;
const EXCLUDED_NODES_SHOWN = 16;
/** How many tasks must have finished before the remaining time is estimated. */
const ESTIMATE_TASKS_MIN = 3;
/** The page says so if its data is older than this. */
const STALE_AFTER_MS = 8000;
/** The empty blocks at the end of a tar archive. */
const TAR_TRAILER_BYTES = 1024;
const DAY_MS = 86_400_000;

/** @param {HTMLElement} root @param {string[]} rest @param {string | null} part The part whose tasks are shown, if one is chosen. */
export function job(root, rest, part) {
  // Any page can link here, and the ids become part of the paths of requests.
  const wholeId = encodeURIComponent(rest[0]);
  const id = part ? encodeURIComponent(part) : wholeId;
  /** @type {import('./api.js').JobDetail | null} */
  let jobDetail = null;
  /** @type {import('./api.js').Explanation | null} */
  let explanation = null;
  /** @type {import('./api.js').TaskRun[]} */
  let listed = [];
  /** @type {import('./api.js').JobData | null} */
  let data = null;
  /** Set if the job has several parts, whose totals the page then shows. @type {import('./api.js').RunParts | null} */
  let parts = null;
  let sizeBytes = 0;
  let isListComplete = false;
  let stateFilter = '';
  let source = '';
  /** @type {any} */
  let notFoundError = null;
  let finished = false;
  let isRefreshing = false;
  let isClosed = false;
  let stage = 0;
  let explainedAt = 0;
  let refreshedAt = Date.now();
  let searchText = '';
  /** The tasks whose item contains `searchText`. @type {{ task: number, label: string }[]} */
  let matches = [];
  /** The failed tasks of the selected stage, which are listed first. @type {import('./api.js').TaskRun[]} */
  let failures = [];
  const itemLabels = new ItemLabels(id, draw);
  const panel = new TaskPanel(id, (stageIndex, index) => title(stageIndex, index));
  const timeline = new Timeline({
    label: 'Task timeline, one lane per slot',
    colourKey: (run) => colourKey(run.stage),
    name: (run) => `${title(run.stage, run.first)}${run.tasks > 1 ? ' …' : ''} on ${live.nodeName(run.node)}`,
    open: (run) => link(run.stage, run.first),
  }, new RunHistory());
  // Start from the shared history, which includes runs of nodes that are no longer reachable.
  for (const [node, runs] of live.runHistory.nodes) timeline.runHistory.nodes.set(node, runs.filter((run) => run.job === id).map((run) => ({ ...run })));

  /** The first stage has the colour of the job. */
  const colourKey = (/** @type {number} */ stageIndex) => (stageIndex ? `${id}/${stageIndex}` : id);
  const title = (/** @type {number} */ stageIndex, /** @type {number} */ index, count = 1) => {
    const stageDetail = jobDetail?.stages[stageIndex];
    if (!stageDetail) return `task ${index}`;
    const name = taskName(stageDetail, index, count);
    const item = stageDetail.array && itemLabels.get(stageIndex, index);
    return item ? `${name} (${item}${count > 1 ? ', …' : ''})` : name;
  };
  const link = (/** @type {number} */ stageIndex, /** @type {number} */ index) => taskLink(wholeId, jobDetail?.stages[stageIndex]?.name, index, part ?? undefined);

  async function refresh() {
    const wasFinished = finished;
    jobDetail = /** @type {import('./api.js').JobDetail} */ (await get(`/v1/jobs/${id}`));
    parts = await fetchParts(id === wholeId ? jobDetail : await get(`/v1/jobs/${wholeId}`), parts);
    const deciding = decidingPart(parts?.items ?? []);
    // The tasks that matter are in a later part.
    if (deciding && !part && !rest[1] && !explanation && !isClosed && jobDetail.state === 'done') return location.replace(taskLink(wholeId, undefined, 0, deciding.job));
    if (wasFinished && isFinished(parts?.run ?? jobDetail) && explanation) return;
    finished = isFinished(parts?.run ?? jobDetail);
    if (!explanation || (finished && !wasFinished) || Date.now() - explainedAt > EXPLAIN_EVERY_MS) {
      explainedAt = Date.now();
      [explanation, data, sizeBytes] = await Promise.all([
        get(`/v1/jobs/${deciding?.job ?? id}/explain`).then((found) => ({ ...found, part: deciding?.job }), () => explanation),
        get(`/v1/jobs/${id}/data`).catch(() => data),
        get(`/v1/jobs/${id}?sizes=true`).then((sized) => sized.size_bytes ?? sizeBytes, () => sizeBytes),
      ]);
    }
    const windowMs = Math.min(DAY_MS, Date.now() - Date.parse(jobDetail.submitted) + 3000);
    const { items } = await get(`/v1/runs?job=${id}&within_ms=${windowMs}&step_ms=${Math.ceil(windowMs / 600)}`);
    timeline.runHistory.update(items, live.nodes, DAY_MS);
    if (!panel.selected) selectInitialTask();
    await loadTasks();
  }

  /** Selects the task in the URL, or else the most relevant one. */
  function selectInitialTask() {
    if (!jobDetail) return;
    const [, name, index] = rest;
    const reasons = explanation && (explanation.part ?? jobDetail.job) === jobDetail.job ? explanation.reasons : [];
    const reason = ['failed', 'running'].map((cause) => reasons.find((candidate) => candidate.cause === cause)).find(Boolean) ?? reasons[0];
    const position = jobDetail.stages.findIndex((candidate) => candidate.name === (name ?? reason?.stage));
    stage = position >= 0 ? position : Math.max(0, jobDetail.stages.findLastIndex((candidate) => candidate.done > 0));
    panel.select(stage, Number((name ? index : reason?.first_position) ?? 0));
  }

  async function loadTasks(from = 0) {
    const limit = from ? PAGE_SIZE : Math.max(PAGE_SIZE, listed.length);
    const found = await fetchTasks(id, { stage, from: from || null, state: stateFilter || null }, limit);
    listed = from ? [...listed, ...found] : found;
    const hasFailures = !stateFilter && jobDetail?.stages[stage].failed;
    failures = hasFailures ? await fetchTasks(id, { stage, state: 'failed' }, PAGE_SIZE) : [];
    isListComplete = found.length < limit;
  }

  const withRedraw = (/** @type {() => Promise<any>} */ work) => () => void work().catch(showError).then(draw);

  async function retry(/** @type {boolean} */ failedOnly) {
    if (isRun() && !confirm('The tasks will get your files as they were first sent, without later edits. Continue?')) return;
    const unsuccessful = (parts?.items ?? []).filter((it) => it.done < it.tasks);
    // The first generation creates the others again.
    const all = isStreamed() ? parts?.items : parts?.items.slice(0, 1);
    const jobs = parts ? (failedOnly ? unsuccessful : all ?? []).map((it) => it.job) : [id];
    const [next] = await Promise.all(jobs.map((job) => post(`/v1/jobs/${job}/retry?failed=${failedOnly}`)));
    location.hash = `#/jobs/${next.job}`;
    showToast(`Resubmitted as ${next.id}`, '.good');
  }

  const isRun = () => !!jobDetail?.stages[0]?.workspace?.delivery;
  const isStreamed = () => PART_LABEL in (jobDetail?.labels ?? {});

  /** Saves the responses for all parts as one file. @param {string} route @param {string} name */
  async function download(route, name, trailerBytes = 0) {
    const pieces = [];
    for (const { job } of parts?.items ?? [{ job: id }]) pieces.push(await (await request(`/v1/jobs/${job}/${route}`)).blob());
    saveAs(new Blob(pieces.map((piece, position) => piece.slice(0, piece.size - (position < pieces.length - 1 ? trailerBytes : 0)))), name);
  }

  async function search(/** @type {string} */ text) {
    searchText = text;
    const found = text ? (await get(`/v1/jobs/${id}/items${query({ stage, contains: text })}`)).items : [];
    if (searchText === text) matches = found;
  }

  function draw() {
    if (notFoundError) return render(root, h('h1', null, 'Job not found'), h('p', null, withInlineCode(notFoundError.message)), h('p', null, h('a', { href: '#/jobs' }, 'All jobs')));
    if (!jobDetail) return render(root, h('p.quiet', null, 'Loading …'));
    const detail = { ...jobDetail, ...parts?.run };
    // Only `swarm retry` can keep a limit across parts.
    const canRetry = finished && !(isStreamed() && detail.max_parallel);
    const hasWorkspace = detail.stages.some((it) => it.workspace);
    const hasFiles = !hasWorkspace && detail.stages.some((it) => it.outputs.length);
    const ageMs = Date.now() - refreshedAt;
    timeline.set(live.nodes.filter((node) => timeline.runHistory.nodes.get(node.id)?.length), range(detail));
    render(root,
      h('header.job', null,
        h('div', null, h('h1', { '--job-colour': colour(id) }, detail.name, ' ', stateBadge(shownState(detail))),
          h('p.quiet', null, h('button.text', { onclick: () => copy(detail.id, 'the job ID'), title: 'Copy the job ID' }, detail.id), ' submitted ', relativeTime(detail.submitted), ' via ',
            h('a', { href: `#/nodes/${detail.submitter}` }, live.nodeName(detail.submitter)), sizeBytes > 0 && `, ${bytes(sizeBytes)} on disk`, Object.entries(detail.labels).filter(([key]) => key !== PART_LABEL).map(([key, value]) => h('span.label', null, `${key}=${value}`))),
          detail.description && h('p', null, detail.description)),
        h('div.actions', null,
          !finished && actionButton('Cancel', () => post(`/v1/jobs/${wholeId}/cancel`).then(refreshNow)),
          finished && detail.done > 0 && hasFiles && actionButton('Download files', () => download('outputs.tar', `${detail.id}.tar`, TAR_TRAILER_BYTES)),
          finished && detail.done + detail.failed > 0 && actionButton('Download output', () => download('logs', `${detail.id}.stdout`)),
          canRetry && detail.failed + detail.cancelled > 0 && actionButton(detail.cancelled ? 'Run the remaining tasks' : 'Retry failed tasks', () => retry(true), '.main'),
          canRetry && actionButton('Run again', () => retry(false)),
          finished && actionButton('Delete …', async () => { if (await confirmAndRemove(detail)) location.hash = '#/jobs'; }))),
      !finished && ageMs > STALE_AFTER_MS && h('p.bad', { role: 'status' }, `This page was last updated ${formatDuration(ageMs)} ago.`),
      explanationSection(detail),
      partLinks(),
      h('section', null, h('h2', null, 'Stages'), stageGraph(detail.stages, stage, (stageIndex) => withRedraw(async () => {
        stage = stageIndex;
        [stateFilter, searchText, listed, failures] = ['', '', [], []];
        panel.select(stageIndex, 0);
        await loadTasks();
      })(), colourKey)),
      h('section', null, h('h2', null, 'Timeline'),
        timeline.rows.length ? preserve(timeline.element) : h('p.quiet', null, finished && jobDetail.done + jobDetail.failed > 0 ? 'No running node remembers when these tasks ran.' : finished ? 'No task ran to its end.' : 'No task has started.'), slowest()),
      h('div.columns.tasks', null,
        h('section', null, h('h2', null, 'Tasks', detail.stages.length > 1 && h('small', null, ` of ${detail.stages[stage].name}`), detail.stages[stage].failed > 0 && failedFilterButton()),
          detail.stages[stage].array && h('input', { key: 'search', type: 'search', placeholder: 'Find an item', 'aria-label': 'Find an item', value: searchText, oninput: (/** @type {any} */ event) => withRedraw(() => search(event.target.value))() }),
          searchText ? matchList() : taskList()),
        preserve(panel.element)),
      !hasWorkspace && h('details', { ontoggle: withRedraw(async () => { source ||= await (await request(`/v1/jobs/${wholeId}/spec`)).text(); }) },
        h('summary', null, 'Job file'), h('pre.file', null, source)));
    panel.draw();
  }

  /** Chooses the part whose tasks are shown below. */
  function partLinks() {
    if (!parts || parts.items.length < 2) return null;
    let count = 0;
    return h('nav', { 'aria-label': 'Parts' }, h('p.quiet', null, 'Show tasks ', parts.items.map((part, position) => {
      const text = `${number(count + 1)}–${number(count += part.tasks)}${part.failed ? ` (${number(part.failed)} failed)` : ''}`;
      return [position > 0 && ', ', part.job === jobDetail?.job ? h('b', null, text) : h('a', { href: taskLink(wholeId, undefined, 0, part.job) }, text)];
    })));
  }

  /** @param {import('./api.js').JobDetail} detail @returns {[number, number | null]} */
  function range(detail) {
    const runs = [...timeline.runHistory.nodes.values()].flat();
    const first = Math.min(...runs.map((run) => run.began), Date.parse(detail.submitted) + (runs.length ? DAY_MS : 0));
    const last = Math.max(first + 1000, ...runs.map((run) => run.ended ?? Date.now()));
    return [first, finished ? last + (last - first) / 100 : null];
  }

  /** Extrapolates from the tasks that have finished, which says little about other stages. @param {import('./api.js').JobDetail} detail */
  function remainingTime(detail) {
    const countLeft = (/** @type {import('./api.js').Stage} */ { tasks, done, failed, cancelled }) => tasks - done - failed - cancelled;
    const stageIndex = detail.stages.findIndex(countLeft);
    if (stageIndex < 0 || !live.isRunning(id)) return null;
    const runs = [...timeline.runHistory.nodes.values()].flat().filter((run) => run.stage === stageIndex);
    const finishedCount = runs.filter((run) => run.ended != null && !run.lost).reduce((sum, run) => sum + run.tasks, 0);
    if (finishedCount < ESTIMATE_TASKS_MIN) return null;
    const elapsedMs = Date.now() - Math.min(...runs.map((run) => run.began));
    const remainingMs = Math.max(1000, (elapsedMs / finishedCount) * countLeft(detail.stages[stageIndex]));
    return `; about ${formatDuration(remainingMs)} left${detail.stages.length > 1 ? ` for ${detail.stages[stageIndex].name}` : ''}`;
  }

  /** Summarizes the median and the longest task durations. Tasks that a node has merged into one run count with their mean. */
  function slowest() {
    const durationMs = (/** @type {import('./timeline.js').TimelineRun} */ run) => (run.tasks > 1 ? run.busy_ms / run.tasks : run.duration_ms ?? run.ago_ms);
    const runs = [...timeline.runHistory.nodes.values()].flat().filter((run) => !run.lost).sort((a, b) => durationMs(b) - durationMs(a));
    const taskCount = runs.reduce((sum, run) => sum + run.tasks, 0);
    let slowerCount = 0;
    const median = runs.find((run) => {
      slowerCount += run.tasks;
      return slowerCount > taskCount / 2;
    });
    const single = runs.filter((run) => run.tasks === 1);
    if (!median || taskCount <= 3 || single.length === 0) return null;
    return h('p.quiet.below', null, `Median task duration: ${formatDuration(durationMs(median))}. Slowest: `,
      single.slice(0, 3).map((run, position) => [position > 0 && ', ', h('a', { href: link(run.stage, run.first) }, title(run.stage, run.first)), ` ${formatDuration(durationMs(run))}${run.ended == null ? ' so far' : ''} on ${live.nodeName(run.node)}`]), '.');
  }

  function failedFilterButton() {
    const toggle = withRedraw(async () => {
      stateFilter = stateFilter ? '' : 'failed';
      await loadTasks();
    });
    return h('button.small', { 'aria-pressed': String(stateFilter === 'failed'), onclick: toggle }, 'Failed only');
  }

  /** @param {import('./api.js').JobDetail} detail */
  function explanationSection(detail) {
    const reasons = [...(explanation?.reasons ?? [])].sort((a, b) => Number(b.cause === 'failed') - Number(a.cause === 'failed'));
    return h(`section.explanation.${detail.state}`, { 'aria-label': 'Status explanation' },
      progress(detail), h('p.count', null, `${number(detail.done)} of ${pluralize(detail.tasks, 'task')} done`, detail.failed > 0 && h('b.bad', null, `, ${number(detail.failed)} failed`), detail.cancelled > 0 && `, ${number(detail.cancelled)} cancelled`, remainingTime(detail)),
      h('ul', null, reasons.slice(0, 6).map((reason) => {
        const { task, summary, outputTail } = parseReason(reason.text);
        return h('li', null, task && reason.first ? h('a', { href: taskLink(wholeId, reason.stage, reason.first_position, explanation?.part) }, task) : task, task && ': ', withInlineCode(summary), outputTail && h('q', null, outputTail));
      })),
      excludedNodes(detail),
      dataNotice(detail),
      isRun() && !data?.results_released && h('p.next', null, withInlineCode(`Unless \`swarm run\` has delivered this job’s files, get them with \`swarm attach ${detail.id}\` where it ran.`)),
      explanation?.hint && h('p.next', null, withInlineCode(`hint: ${explanation.hint}`)));
  }

  /** Says that the job depends on its submitter, or that some of its data is gone. @param {import('./api.js').JobDetail} detail */
  function dataNotice(detail) {
    if (data?.results_released) return h('p.next', null, 'The results were delivered, and then released to free disk space.');
    if (data?.inputs_released) return h('p.next', null, 'The inputs and intermediate results were released to free disk space.');
    if (!data || finished) return null;
    if (data.acknowledged) return data.has_replica ? null : h('p.next', null, 'No second node is known to have this job and its inputs.');
    const state = data.missing_bytes ? `the other nodes lack ${bytes(data.missing_bytes)} of disk space for the inputs` : `${bytes(data.replicated_bytes)} of ${bytes(data.input_bytes)} of inputs are replicated`;
    return h('p.next', null, `Keep ${live.nodeName(detail.submitter)} on: ${state}.`);
  }

  /** Lists the nodes that cannot run the job, beginning with those that it did not rule out itself. @param {import('./api.js').JobDetail} detail */
  function excludedNodes(detail) {
    const nodes = [...detail.excluded_nodes].sort((a, b) => Number(a.requested) - Number(b.requested));
    return nodes.length > 0 && h('ul', { 'aria-label': 'Nodes that are left out' },
      nodes.slice(0, EXCLUDED_NODES_SHOWN).map(({ node, name, reason, stages }) =>
        h('li', null, 'Left out: ', h('a', { href: `#/nodes/${node}` }, name), ' ', withInlineCode(reason), stages && ` (for ${stages.length > 3 ? pluralize(stages.length, 'stage') : stages.join(', ')})`)),
      nodes.length > EXCLUDED_NODES_SHOWN && h('li', null, `and ${nodes.length - EXCLUDED_NODES_SHOWN} more`));
  }

  function matchList() {
    const rows = matches.slice(0, PAGE_SIZE).map(({ task, label }) =>
      h('a.task', { key: `${stage}/${task}`, href: link(stage, task) }, h('span', null, `${taskName(/** @type {any} */ (jobDetail).stages[stage], task)} (${label})`)));
    return h('div.list', null, rows, h('p.quiet', null, matches.length > PAGE_SIZE ? 'More items match.' : !rows.length && 'No item matches.'));
  }

  function taskList() {
    const others = listed.filter((run) => !failures.some((failure) => failure.first === run.first));
    const rows = [...failures, ...others].map((run) => {
      const isSelected = panel.isSelected(stage, run);
      const range = title(stage, run.first, run.count);
      const state = run.state ?? (run.attempts ? 'retrying' : 'waiting');
      return h('a.task', { key: `${stage}/${run.first}`, href: link(stage, run.first), 'aria-current': isSelected && 'true' },
        h('span', null, range), h(`span.state.${run.state ?? 'waiting'}`, null, state), h('small', null, run.state === 'done' ? attempts(run) : run.status, run.disputed && ' · conflicting results'));
    });
    return h('div.list', null, rows, !isListComplete && h('button', { onclick: withRedraw(() => loadTasks((listed.at(-1)?.first ?? 0) + (listed.at(-1)?.count ?? 1))) }, 'Show more'),
      !rows.length && h('p.quiet', null, stateFilter ? 'No task of this stage failed.' : 'No task has started.'));
  }

  const attempts = (/** @type {import('./api.js').TaskRun} */ run) => (run.attempts > 1 ? `on attempt ${run.attempts}` : '');

  const view = {
    go(/** @type {string[]} */ next) {
      rest = next;
      const before = stage;
      selectInitialTask();
      // On a narrow screen, the panel is below the list.
      if (panel.element.getBoundingClientRect().top > innerHeight / 2) panel.element.scrollIntoView();
      withRedraw(async () => { if (stage !== before) await loadTasks(); })();
    },
    update() {
      // A finished job can still be removed.
      if (isRefreshing || (finished && Date.now() - refreshedAt < EXPLAIN_EVERY_MS)) return void draw();
      isRefreshing = true;
      refresh().then(() => ([notFoundError, refreshedAt] = [null, Date.now()]), (error) => { if (error.status === 404) notFoundError = error; }).finally(() => {
        isRefreshing = false;
        draw();
      });
    },
    close() {
      isClosed = true;
      panel.close();
    },
  };
  return view;
}
