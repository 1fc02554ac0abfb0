// The timeline: time runs from left to right, with one lane per slot and one bar per task. It scrolls while tasks run.

import { formatTime, h, isDark, number, canvasColour, pluralize, formatDuration } from './dom.js';

/**
 * @typedef {import('./api.js').Run & { node: string, began: number, ended: number | null, lost?: boolean, lane?: number, laneSpan?: number }} TimelineRun
 * @typedef {{ x: number, y: number, width: number, height: number, run: TimelineRun }} DrawnBox
 * @typedef {{ id: string, name: string, slots: number, state: string }} Row
 */

const LABEL_WIDTH = 92;
const AXIS_HEIGHT = 20;
const ROW_GAP = 7;
/** Maximum number of lanes drawn for one node, which may advertise thousands of slots. */
const LANES_MAX = 256;

/** @param {{ slots: number }} node */
export const laneCount = (node) => Math.min(LANES_MAX, Math.max(1, node.slots));

/** In a large swarm only the busiest nodes have a row. */
const ROWS_MAX = 40;
/** Space for the upper half of the first row's label. */
const TOP_MARGIN = 4;
const reducedMotion = matchMedia('(prefers-reduced-motion: reduce)');
/** The timeline lags the clock by this much. Finished tasks are reported within that time, so its right edge is complete. */
const DELAY_MS = 1500;

/** The runs that nodes have reported, including those of nodes that have since left. */
export class RunHistory {
  constructor() {
    /** @type {Map<string, TimelineRun[]>} */
    this.nodes = new Map();
    /** @type {Map<string, number>} */
    this.lanes = new Map();
    /** Each node's runs with their assigned lanes, cached until the next update. @type {Map<string, TimelineRun[]>} */
    this.layouts = new Map();
  }

  /**
   * @param {{ node: string, runs: import('./api.js').Run[] }[]} reports @param {import('./api.js').Member[]} members
   * @param {number} windowMs
   */
  update(reports, members, windowMs) {
    const now = Date.now();
    this.layouts.clear();
    for (const { node, runs } of reports) {
      this.nodes.set(node, runs.map((run) => {
        const began = now - run.ago_ms;
        return { ...run, node, began, ended: run.duration_ms == null ? null : began + run.duration_ms };
      }));
    }
    for (const { id, state, last_seen_ago_ms: silentMs } of members) {
      if (state !== 'down') continue;
      for (const run of this.nodes.get(id) ?? []) {
        if (run.ended == null) Object.assign(run, { ended: Math.max(run.began + 1, now - silentMs), lost: true });
      }
    }
    for (const [node, runs] of this.nodes) this.nodes.set(node, runs.filter((run) => (run.ended ?? now) > now - windowMs));
  }

  /** The runs of a node, each assigned to a lane that is free at that time. @param {Row} row @returns {TimelineRun[]} */
  runsOf(row) {
    const runs = this.layouts.get(row.id) ?? this.assignLanes(row);
    this.layouts.set(row.id, runs);
    return runs;
  }

  /** @param {Row} row @returns {TimelineRun[]} */
  assignLanes(row) {
    const runs = [...(this.nodes.get(row.id) ?? [])].sort((a, b) => a.began - b.began);
    const free = new Array(laneCount(row)).fill(0);
    for (const run of runs) {
      const end = run.ended ?? Infinity;
      const length = Math.max(1, (run.ended ?? Date.now()) - run.began);
      run.laneSpan = Math.min(free.length, Math.max(1, Math.round(run.busy_ms / length)));
      const key = `${row.id}${run.job}${run.stage}/${run.first}/${run.lost ?? ''}`;
      const before = this.lanes.get(key) ?? -1;
      const fits = (/** @type {number} */ lane) =>
        lane >= 0 && free.slice(lane, lane + (run.laneSpan ?? 1)).every((until) => until <= run.began + 40) && lane + (run.laneSpan ?? 1) <= free.length;
      const first = free.findIndex((_, lane) => fits(lane));
      const earliest = free.indexOf(Math.min(...free.slice(0, free.length - run.laneSpan + 1)));
      const lane = fits(before) ? before : first >= 0 ? first : Math.max(0, earliest);
      free.fill(end, lane, lane + run.laneSpan);
      this.lanes.set(key, (run.lane = lane));
    }
    if (this.lanes.size > 20000) this.lanes.clear();
    return runs;
  }

  /** The busiest rows, in their given order. @param {Row[]} rows */
  busiest(rows) {
    if (rows.length <= ROWS_MAX) return rows;
    const work = rows.map((row) => (this.nodes.get(row.id) ?? []).reduce((sum, run) => sum + run.busy_ms, 0));
    const least = [...work].sort((a, b) => b - a)[ROWS_MAX - 1];
    return rows.filter((_, index) => work[index] >= least).slice(0, ROWS_MAX);
  }
}

/** The timeline component. It is created once and updated with `set`. */
export class Timeline {
  /**
   * @param {{ label: string, colourKey?: (run: TimelineRun) => string, name: (run: TimelineRun) => string, open?: (run: TimelineRun) => string }} options
   * @param {RunHistory} runHistory
   */
  constructor(options, runHistory) {
    this.options = options;
    this.runHistory = runHistory;
    /** @type {Row[]} */
    this.rows = [];
    /** @type {[number, number | null]} Start and end; `null`: now. */
    this.range = [120_000, null];
    /** @type {DrawnBox[]} */
    this.drawn = [];
    this.canvas = h('canvas', { role: 'img', 'aria-label': options.label });
    this.tooltip = h('output.tip', { 'aria-hidden': 'true', hidden: true });
    this.element = h('figure.timeline', { key: options.label }, this.canvas, this.tooltip);
    this.element.isSelfUpdating = true;
    this.canvas.onmousemove = (/** @type {MouseEvent} */ event) => this.showTooltip(event);
    this.canvas.onmouseleave = () => (this.tooltip.hidden = true);
    this.canvas.onclick = (/** @type {MouseEvent} */ event) => {
      const run = this.hitTest(event)?.run;
      if (run && this.options.open) location.hash = this.options.open(run);
    };
    this.lastFrameAt = 0;
    const onFrame = (/** @type {number} */ time) => {
      if (!this.element.isConnected && this.lastFrameAt) return;
      // A bar moves about one pixel per 100 ms, so a higher frame rate would show nothing new.
      if (time - this.lastFrameAt > (reducedMotion.matches ? 1000 : 90) && this.element.isConnected) {
        this.lastFrameAt = time;
        this.draw();
      }
      requestAnimationFrame(onFrame);
    };
    requestAnimationFrame(onFrame);
  }

  /** @param {Row[]} all @param {[number, number | null]} range */
  set(all, range) {
    const rows = (this.rows = this.runHistory.busiest(all));
    this.range = range;
    /** @type {[Row, TimelineRun[]][]} */
    this.runs = rows.map((row) => [row, this.runHistory.runsOf(row)]);
    const lanes = rows.reduce((sum, row) => sum + laneCount(row), 0);
    this.lane = Math.max(2, Math.min(13, Math.floor(300 / lanes)));
    this.element.style.setProperty('height', `${TOP_MARGIN + lanes * this.lane + rows.length * ROW_GAP + AXIS_HEIGHT}px`);
  }

  draw() {
    const { canvas, lane = 10 } = this;
    const [width, height, ratio] = [canvas.clientWidth, canvas.clientHeight, devicePixelRatio];
    if (!width) return;
    if (canvas.width !== Math.round(width * ratio) || canvas.height !== Math.round(height * ratio)) {
      [canvas.width, canvas.height] = [Math.round(width * ratio), Math.round(height * ratio)];
    }
    const context = /** @type {CanvasRenderingContext2D} */ (canvas.getContext('2d'));
    const style = getComputedStyle(canvas);
    const [ink, soft, rule, bad] = ['--ink', '--soft', '--lane', '--bad'].map((name) => style.getPropertyValue(name));
    this.font = style.fontFamily;
    context.setTransform(ratio, 0, 0, ratio, 0, 0);
    context.clearRect(0, 0, width, height);
    const until = this.range[1] ?? Date.now() - DELAY_MS;
    const from = this.range[1] == null && this.range[0] < 1e9 ? until - this.range[0] : this.range[0];
    const left = width < 500 ? 58 : LABEL_WIDTH;
    const x = (/** @type {number} */ time) => left + ((width - left) * (time - from)) / Math.max(1, until - from);
    this.drawAxis(context, { from, until, x, width, height, soft, rule });
    this.drawn = [];
    const dark = isDark();
    let top = TOP_MARGIN;
    context.textBaseline = 'middle';
    for (const [row, runs] of this.runs ?? []) {
      const slots = laneCount(row);
      context.fillStyle = rule;
      for (let slot = 0; slot < slots; slot += 1) context.fillRect(left, top + slot * lane, width - left, lane - 1);
      context.fillStyle = row.state === 'alive' ? ink : row.state === 'down' ? bad : soft;
      context.font = `500 12px ${this.font}`;
      context.fillText(truncate(context, row.name, left - 12), 0, top + (slots * lane) / 2);
      for (const run of runs) this.drawRun(context, run, { top, lane, from, until, x, left, bad, dark });
      top += slots * lane + ROW_GAP;
    }
  }

  /** @param {CanvasRenderingContext2D} context @param {any} layout */
  drawAxis(context, { from, until, x, width, height, soft, rule }) {
    const steps = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21600, 86400];
    const step = 1000 * (steps.find((seconds) => (until - from) / 1000 / seconds <= Math.max(2, width / 130)) ?? 86400);
    context.font = `11px ${this.font}`;
    context.textAlign = 'center';
    for (let time = Math.ceil(from / step) * step; time <= until; time += step) {
      context.fillStyle = rule;
      context.fillRect(Math.round(x(time)), 0, 1, height - AXIS_HEIGHT + 4);
      context.fillStyle = soft;
      if (x(time) < width - 26 && x(time) > 80) context.fillText(formatTime(time).replace(' UTC', ''), x(time), height - 6);
    }
    context.textAlign = 'left';
  }

  /** @param {CanvasRenderingContext2D} context @param {TimelineRun} run @param {any} layout */
  drawRun(context, run, { top, lane, from, until, x, left, bad, dark }) {
    const ended = Math.min(run.ended ?? until, until);
    if (ended < from || run.began > until) return;
    const begin = Math.max(left, x(run.began));
    const box = { x: begin, y: top + (run.lane ?? 0) * lane, width: Math.max(1.5, x(ended) - begin - 0.75), height: (run.laneSpan ?? 1) * lane - 1, run };
    const colourKey = this.options.colourKey?.(run) ?? run.job;
    context.fillStyle = canvasColour(colourKey, run.lost ? 0.28 : run.ended == null ? 1 : 0.82, dark);
    context.beginPath();
    context.roundRect(box.x, box.y, box.width, box.height, Math.min(2.5, box.width / 2));
    context.fill();
    if (run.failed || run.lost) {
      context.fillStyle = bad;
      context.fillRect(box.x + Math.max(0, box.width - 3), box.y, Math.min(3, box.width), box.height);
    } else if (run.ended == null && lane > 4) {
      context.fillStyle = dark ? '#fff' : '#000';
      context.fillRect(box.x + box.width - 1.5, box.y, 1.5, box.height);
    }
    this.drawn.push(box);
  }

  /** @param {MouseEvent} event */
  hitTest(event) {
    const { offsetX: x, offsetY: y } = event;
    return this.drawn.findLast((box) => x >= box.x - 2 && x <= box.x + box.width + 2 && y >= box.y && y <= box.y + box.height);
  }

  /** @param {MouseEvent} event */
  showTooltip(event) {
    const found = this.hitTest(event);
    this.tooltip.hidden = !found;
    this.canvas.style.cursor = found && this.options.open ? 'pointer' : '';
    if (!found) return;
    const { run } = found;
    const duration = formatDuration(run.ended == null ? run.ago_ms : run.ended - run.began);
    const status = run.lost ? `lost with its node after ${duration}` : run.ended == null ? `running for ${duration}` : `took ${duration}`;
    const summary = run.tasks > 1 ? `${pluralize(run.tasks, 'task')}, ${formatDuration(run.busy_ms / run.tasks)} each` : status;
    this.tooltip.textContent = `${this.options.name(run)}: ${summary}${run.failed ? `; ${number(run.failed)} failed` : ''}`;
    this.tooltip.style.setProperty('left', `${Math.min(event.offsetX + 12, this.canvas.clientWidth - 230)}px`);
    this.tooltip.style.setProperty('top', `${event.offsetY + 16}px`);
  }
}

/** @param {CanvasRenderingContext2D} context @param {string} text @param {number} width */
function truncate(context, text, width) {
  if (context.measureText(text).width <= width) return text;
  let end = text.length;
  while (end > 1 && context.measureText(`${text.slice(0, end)}…`).width > width) end -= 1;
  return `${text.slice(0, end)}…`;
}
