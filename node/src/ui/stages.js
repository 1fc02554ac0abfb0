// The dependency graph of a job's stages: each stage is drawn to the right of its dependencies.

import { colour, h, number, progress, svg } from './dom.js';

const BOX_WIDTH = 168;
const BOX_HEIGHT = 62;
const COLUMN_GAP = 46;
const ROW_GAP = 14;
/** The height in pixels beyond which the graph scrolls. */
const HEIGHT_MAX = 420;

/**
 * @param {import('./api.js').Stage[]} stages @param {number} selected @param {(stage: number) => void} onSelect
 * @param {(stage: number) => string} colourKey The colour key of a stage in the timeline.
 */
export function stageGraph(stages, selected, onSelect, colourKey) {
  /** @type {number[]} */
  const columns = [];
  stages.forEach((stage, index) => columns.push(Math.max(0, ...(stage.needs ?? []).map((need) => columns[need] + 1))));
  const rows = stages.map((_, index) => columns.slice(0, index).filter((column) => column === columns[index]).length);
  const tallest = Math.max(...rows) + 1;
  const offset = (/** @type {number} */ column) => ((tallest - columns.filter((other) => other === column).length) * (BOX_HEIGHT + ROW_GAP)) / 2;
  const x = (/** @type {number} */ index) => columns[index] * (BOX_WIDTH + COLUMN_GAP);
  const y = (/** @type {number} */ index) => offset(columns[index]) + rows[index] * (BOX_HEIGHT + ROW_GAP);
  const width = (Math.max(...columns) + 1) * (BOX_WIDTH + COLUMN_GAP) - COLUMN_GAP;
  const height = tallest * (BOX_HEIGHT + ROW_GAP) - ROW_GAP;
  const edges = stages.flatMap((stage, index) => (stage.needs ?? []).map((need) => {
    const [fromX, fromY, toX, toY] = [x(need) + BOX_WIDTH, y(need) + BOX_HEIGHT / 2, x(index), y(index) + BOX_HEIGHT / 2];
    const middle = (fromX + toX) / 2;
    const isSatisfied = stages[need].done === stages[need].tasks;
    return svg(`path${isSatisfied ? '.satisfied' : ''}`, { d: `M${fromX} ${fromY}C${middle} ${fromY} ${middle} ${toY} ${toX} ${toY}` });
  }));
  const box = h('div.graph', { tabindex: 0, role: 'group', 'aria-label': 'Stages', '--width': `${width}px`, '--height': `${height}px`, '--max-height': `${HEIGHT_MAX}px` },
    h('div', null,
      svg('svg', { viewBox: `0 0 ${width} ${height}`, width, height, 'aria-hidden': 'true' }, edges),
      stages.map((stage, index) => h('button.stage', { key: stage.name, '--x': `${x(index)}px`, '--y': `${y(index)}px`, 'aria-pressed': String(index === selected), onclick: () => onSelect(index) },
        h('b.name', { '--job-colour': colour(colourKey(index)) }, stage.name), h('span', null, `${number(stage.done)} / ${number(stage.tasks)}`, stage.failed > 0 && h('b.bad', null, ` ${number(stage.failed)} failed`)), progress(stage)))));
  return box;
}
