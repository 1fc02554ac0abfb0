// The ring diagram. Nodes are arranged on a ring by key. Each slot's task history extends outwards, from now at the node to two
// minutes ago at the edge. Edges connect the jobs in the centre to the nodes that run them.

import { colour, h, pluralize, formatDuration, svg } from './dom.js';
import { WINDOW_MS } from './live.js';
import { laneCount } from './timeline.js';

const WIDTH = 640;
const CENTRE_Y = 250;
const RADIUS = 92;
const INNER_RADIUS = RADIUS + 15;
const OUTER_RADIUS = INNER_RADIUS + 96;
/** The largest swarm that is fully meshed; beyond it, each node connects to a subset of its peers. */
const MESH_MAX = 33;
const JOBS_MAX = 12;
/** Maximum number of runs drawn per slot; the newest are kept. */
const SLOT_SEGMENTS_MAX = 120;
/** Maximum number of runs drawn in total, divided among the nodes. */
const TOTAL_SEGMENTS_MAX = 3000;
/** Maximum number of edges from jobs to nodes; more would be unreadable. */
const JOB_EDGES_MAX = 120;

/** @typedef {import('./timeline.js').TimelineRun} TimelineRun */
/** @typedef {{ x: number, y: number, angle: number }} RingPosition */

/**
 * @param {import('./api.js').Member[]} members @param {import('./timeline.js').RunHistory} runHistory
 * @param {{ jobName: (job: string) => string, replicas?: string[], selected?: string }} options
 */
export function ring(members, runHistory, { jobName, replicas = [], selected }) {
  const nodes = members.filter((node) => node.state !== 'left').sort((a, b) => (a.id < b.id ? -1 : 1));
  const positions = new Map(nodes.map((node, index) => [node.id, nodePosition(index, nodes.length)]));
  const alive = nodes.filter((node) => node.state !== 'down');
  const running = runningNow(runHistory);
  const jobs = [...new Set([...running.values()].flat().map((run) => run.job))].sort().slice(0, JOBS_MAX);
  const busy = [...running.values()].reduce((sum, runs) => sum + runs.length, 0);
  const slots = alive.reduce((sum, node) => sum + node.slots, 0);
  const summary = `${pluralize(alive.length, 'node')}, ${Math.min(busy, slots)} of ${pluralize(slots, 'slot')} busy`;
  // In a large swarm, all runs of a job are batched into one path, because thousands of elements are slow to render.
  /** @type {Map<string, string[]> | null} */
  const batchedPaths = nodes.length > MESH_MAX ? new Map([['', []]]) : null;
  const glyphs = nodes.map((node) => nodeGlyph(node, positions.get(node.id), nodes.length, runHistory.runsOf(node), running.get(node.id) ?? [],
    { isReplica: replicas.includes(node.id), isSelected: node.id === selected, batchedPaths }));
  // In a large swarm, animating the edges would cost more than everything else on the page.
  return svg(`svg.ring${batchedPaths ? '.static' : ''}`, { viewBox: viewBox([...positions.values()], nodes), role: 'group', 'aria-label': summary },
    links(alive, positions),
    svg('circle.orbit', { cx: WIDTH / 2, cy: CENTRE_Y, r: RADIUS }),
    jobs.map((job, index) => jobEdges(job, jobPosition(index, jobs.length), running, positions, jobName, Math.ceil(JOB_EDGES_MAX / jobs.length))),
    jobs.length === 0 && svg('text.idle', { x: WIDTH / 2, y: CENTRE_Y + 5 }, 'idle'),
    [...batchedPaths ?? []].map(([job, all]) => svg(`path.${job ? 'ran' : 'lanes'}`, { key: `ran ${job}`, d: all.join(''), '--job-colour': job && colour(job) })),
    glyphs);
}

/** The current runs of each node. @param {import('./timeline.js').RunHistory} runHistory @returns {Map<string, TimelineRun[]>} */
export function runningNow(runHistory) {
  // Short tasks are only reported after they finish, so those that just finished count as running.
  const isNow = (/** @type {TimelineRun} */ run) => run.ended == null || (!run.lost && run.tasks > 3 && Date.now() - run.ended < 1800);
  return new Map([...runHistory.nodes].map(([node, runs]) => [node, runs.filter(isNow).flatMap((run) => new Array(run.laneSpan ?? 1).fill(run))]));
}

/** @param {number} index @param {number} count @returns {RingPosition} */
function nodePosition(index, count) {
  const angle = -Math.PI / 2 + (2 * Math.PI * (index + (count === 2 ? 0.5 : 0))) / count;
  return { ...polar(angle, RADIUS), angle };
}

/** @param {number} angle @param {number} radius */
const polar = (angle, radius) => ({ x: WIDTH / 2 + radius * Math.cos(angle), y: CENTRE_Y + radius * Math.sin(angle) });

/** The angular width of a slot, which is larger when there are few slots. @param {number} slots @param {number} count */
const slotAngle = (slots, count) => Math.min(0.36, (2 * Math.PI * 0.84) / count / slots, 1.5 / slots);

/** Crops the diagram to the area with nodes, since three nodes leave much of the circle empty. @param {RingPosition[]} positions @param {import('./api.js').Member[]} nodes */
function viewBox(positions, nodes) {
  const reach = positions.flatMap(({ angle }, index) => [-1, 0, 1].map((side) => OUTER_RADIUS * Math.sin(angle + (side * slotAngle(nodes[index].slots || 1, nodes.length) * (nodes[index].slots || 1)) / 2)));
  const top = CENTRE_Y + Math.min(-RADIUS, ...reach) - 42;
  return `0 ${top.toFixed()} ${WIDTH} ${(CENTRE_Y + Math.max(RADIUS, ...reach) + 42 - top).toFixed()}`;
}

/** @param {number} index @param {number} count */
const jobPosition = (index, count) => polar((2 * Math.PI * index) / count + 0.5, count === 1 ? 0 : Math.min(38, 12 + 6 * count));

/** @param {{ x: number, y: number }} position */
const point = ({ x, y }) => `${x.toFixed(1)} ${y.toFixed(1)}`;

/** @param {import('./api.js').Member[]} alive @param {Map<string, RingPosition>} positions */
function links(alive, positions) {
  if (alive.length > MESH_MAX) return null;
  const points = alive.map((node) => /** @type {RingPosition} */ (positions.get(node.id)));
  const lines = points.flatMap((from, index) => points.slice(index + 1).map((to) => `M${point(from)}L${point(to)}`));
  return svg('path.links', { d: lines.join('') });
}

/**
 * @param {string} job @param {{ x: number, y: number }} from
 * @param {Map<string, TimelineRun[]>} running @param {Map<string, RingPosition>} positions @param {(job: string) => string} jobName
 * @param {number} limit
 */
function jobEdges(job, from, running, positions, jobName, limit) {
  const lines = [...running].flatMap(([node, runs]) => {
    const count = runs.filter((run) => run.job === job).length;
    const to = positions.get(node);
    if (!count || !to) return [];
    return svg('path.job-edge', { d: `M${point(from)}Q${point(polar(to.angle + 0.4, RADIUS * 0.55))} ${point(to)}`, 'stroke-width': Math.min(7, 1 + count) });
  });
  return svg('a.job', { key: job, href: `#/jobs/${job}`, '--job-colour': colour(job), 'aria-label': `job ${jobName(job)}` },
    svg('title', null, jobName(job)), lines.slice(0, limit), svg('circle', { cx: from.x, cy: from.y, r: 7 }));
}

/**
 * Draws a node and the task history of its slots.
 * @param {import('./api.js').Member} node @param {any} position @param {number} count @param {TimelineRun[]} runs @param {TimelineRun[]} running
 * @param {{ isReplica: boolean, isSelected: boolean, batchedPaths: Map<string, string[]> | null }} options
 */
function nodeGlyph(node, position, count, runs, running, { isReplica, isSelected, batchedPaths }) {
  const slots = laneCount(node);
  const step = slotAngle(slots, count);
  const begin = position.angle - (step * slots) / 2;
  const gap = Math.min(0.008, step / 8);
  const now = Date.now();
  const radius = (/** @type {number} */ time) => INNER_RADIUS + (OUTER_RADIUS - INNER_RADIUS) * Math.min(1, Math.max(0, (now - time) / WINDOW_MS));
  const lane = (/** @type {number} */ from, /** @type {number} */ laneSpan, /** @type {number} */ inner, /** @type {number} */ outer) =>
    sector(begin + from * step + gap, begin + (from + laneSpan) * step - gap, inner, outer);
  const segments = runs.slice(-Math.min(SLOT_SEGMENTS_MAX * slots, Math.ceil(TOTAL_SEGMENTS_MAX / count))).map((run) => {
    const inner = radius(run.ended ?? now);
    const outer = Math.max(radius(run.began), inner + 1);
    const age = (inner - INNER_RADIUS) / (OUTER_RADIUS - INNER_RADIUS);
    if (inner >= OUTER_RADIUS) return null;
    const d = lane(run.lane ?? 0, run.laneSpan ?? 1, inner, outer - 0.6);
    if (batchedPaths) return void addToBatch(batchedPaths, run.job, d);
    return svg(`path${run.lost || run.failed ? '.bad' : ''}`, { d, '--job-colour': colour(run.job), 'fill-opacity': (1 - 0.75 * age).toFixed(2) });
  });
  const lanes = Array.from({ length: slots }, (_, slot) => lane(slot, 1, INNER_RADIUS, OUTER_RADIUS)).join('');
  const isShared = batchedPaths && node.state === 'alive';
  if (isShared) addToBatch(batchedPaths, '', lanes);
  const state = node.state === 'alive' ? `${Math.min(running.length, node.slots)} of ${node.slots} busy` : node.state === 'down' ? `down for ${formatDuration(node.last_seen_ago_ms)}` : node.state === 'suspect' ? 'unresponsive' : node.state;
  const named = count <= 24 || node.state !== 'alive' || isSelected;
  return svg(`a.node.${node.state}${isReplica ? '.replica' : ''}${isSelected ? '.selected' : ''}`,
    { key: node.id, href: `#/nodes/${node.id}` },
    !named && svg('title', null, `${node.name}: ${state}`),
    !isShared && svg('path.lanes', { d: lanes }),
    segments,
    svg('circle.halo', { cx: position.x, cy: position.y, r: 12 }),
    svg('circle.dot', { cx: position.x, cy: position.y, r: count > 60 ? 3 : 7 }),
    node.state === 'down' && svg('path.cross', { d: `M${position.x - 3} ${position.y - 3}l6 6m0 -6l-6 6` }),
    named && label(node.name, state, position.angle, (step * slots) / 2));
}

/** @param {Map<string, string[]>} batchedPaths @param {string} job @param {string} d */
function addToBatch(batchedPaths, job, d) {
  const all = batchedPaths.get(job) ?? [];
  all.push(d);
  batchedPaths.set(job, all);
}

/** The SVG path of an annular sector. @param {number} from @param {number} to @param {number} inner @param {number} outer */
const sector = (from, to, inner, outer) =>
  `M${point(polar(from, inner))}A${inner} ${inner} 0 0 1 ${point(polar(to, inner))}L${point(polar(to, outer))}A${outer} ${outer} 0 0 0 ${point(polar(from, outer))}Z`;

/** @param {string} name @param {string} state @param {number} angle @param {number} half */
function label(name, state, angle, half) {
  const { x, y } = polar(angle, OUTER_RADIUS + 13 + 14 * Math.min(1, half) * Math.abs(Math.cos(angle)));
  const side = Math.cos(angle);
  const anchor = Math.abs(side) < 0.3 ? 'middle' : side > 0 ? 'start' : 'end';
  const line = y + 5 + (Math.sin(angle) < -0.5 ? -15 : Math.sin(angle) * 7);
  return [svg('text', { x, y: line, 'text-anchor': anchor }, `${name} `), svg('text.status', { x, y: line, dy: '1.25em', 'text-anchor': anchor }, state)];
}

export const legend = () => h('p.legend', null, h('i.busy', null), 'task, coloured by job', h('i.free', null), 'free slot', h('i.gone', null), 'failed, or lost with its node');
