// The items of a job's tasks, such as file names, which are fetched when a page first shows them.

import { get, query } from './api.js';

/** The API's limit for one request. */
const TASKS_PER_REQUEST_MAX = 1000;

export class ItemLabels {
  /** @param {string} job @param {() => void} onLoaded */
  constructor(job, onLoaded) {
    this.job = job;
    this.onLoaded = onLoaded;
    /** By stage and task. Empty for a task without an item, and while its item is being fetched. @type {Map<string, string>} */
    this.known = new Map();
    /** The tasks of each stage for the next request. @type {Map<number, number[]>} */
    this.wanted = new Map();
  }

  /** Returns a task's item, or an empty string if that is not known yet. @param {number} stage @param {number} task */
  get(stage, task) {
    const key = `${stage}/${task}`;
    if (!this.known.has(key)) {
      this.known.set(key, '');
      // All tasks of one redraw share a request.
      if (!this.wanted.size) setTimeout(() => this.load());
      this.wanted.set(stage, [...(this.wanted.get(stage) ?? []), task]);
    }
    return this.known.get(key) ?? '';
  }

  async load() {
    const { wanted } = this;
    this.wanted = new Map();
    for (const [stage, tasks] of wanted) {
      while (tasks.length) {
        const path = `/v1/jobs/${this.job}/items${query({ stage, tasks: tasks.splice(0, TASKS_PER_REQUEST_MAX).join(',') })}`;
        // Without its item, a task is still known by its number.
        const { items } = await get(path).catch(() => ({ items: [] }));
        // The item of a task of Python calls is only its position.
        for (const { task, label } of items) this.known.set(`${stage}/${task}`, label === String(task) ? '' : label);
      }
    }
    this.onLoaded();
  }
}
