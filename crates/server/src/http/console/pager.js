// Shows a long sequence one page at a time. A search that finds nothing for a while shows progress and can be stopped.

import { mayDiscard } from './drafts.js';
import { messageOf } from './forms.js';
import { button, count, make, note } from './page.js';

/**
 * @template T
 * @typedef {{ items: T[], next: string | null }} Page
 */

export const PAGE_ITEMS = 100;
const MAX_EFFORT = 3200;

/** @template T */
export class Pager {
  /**
   * @param {(position: string, effort: number) => Promise<Page<T>>} read Reads from a position, which is empty at
   *   first. A search examines about `effort` items.
   * @param {(items: T[]) => Node} render Called once `starts` describes the page of these items.
   */
  constructor(read, render) {
    this.read = read;
    this.render = render;
    /** Where each page up to the current one starts. */
    this.starts = [{ position: '', effort: PAGE_ITEMS }];
    /** @type {string | null} */
    this.nextPosition = null;
    this.latestLoad = 0;
    this.isStopped = false;
    /** @type {HTMLButtonElement} */
    this.previous = button('Previous', () => this.turn(this.starts.slice(0, -1)));
    /** @type {HTMLButtonElement} */
    this.next = button('Next', () => this.turn([...this.starts, { position: this.nextPosition ?? '', effort: PAGE_ITEMS }]));
    /** @type {HTMLButtonElement} */
    this.stop = button('Stop', () => (this.isStopped = true), { hidden: true });
    /** @type {HTMLElement} */
    this.status = make('span', { class: 'faint' });
    /** @type {HTMLElement} */
    this.bar = make('div', { class: 'bar', hidden: true }, this.previous, this.next, this.status, this.stop);
    /** @type {HTMLElement} */
    this.body = make('div');
    /** @type {HTMLElement} */
    this.node = make('div', { class: 'pager', tabindex: '-1' }, this.bar, this.body);
  }

  restart() {
    return this.turn([{ position: '', effort: PAGE_ITEMS }]);
  }

  reload() {
    return this.turn(this.starts);
  }

  /** @param {{ position: string, effort: number }[]} starts */
  async turn(starts) {
    const thisLoad = ++this.latestLoad;
    let { position, effort } = starts[starts.length - 1];
    this.isStopped = false;
    try {
      for (let examined = 0; ;) {
        const { items, next } = await this.read(position, effort);
        if (thisLoad !== this.latestLoad) return;
        examined += effort;
        if (items.length || next === null || this.isStopped || !this.node.isConnected) {
          if (!mayDiscard(this.body)) break;
          this.starts = [...starts.slice(0, -1), { position, effort }];
          this.nextPosition = next;
          const isCut = !items.length && next !== null;
          this.body.replaceChildren(isCut ? note(`Stopped after about ${count(examined)} elements. Next continues.`) : this.render(items));
          break;
        }
        [position, effort] = [next, Math.min(effort * 4, MAX_EFFORT)];
        this.bar.hidden = this.stop.hidden = false;
        this.previous.disabled = this.next.disabled = true;
        this.status.textContent = `Searching: about ${count(examined)} elements examined`;
      }
    } catch (error) {
      if (thisLoad !== this.latestLoad) return;
      if (mayDiscard(this.body)) this.body.replaceChildren(note(messageOf(error), 'bad'));
    }
    const focused = document.activeElement;
    this.stop.hidden = true;
    this.previous.disabled = this.starts.length === 1;
    this.next.disabled = this.nextPosition === null;
    this.bar.hidden = this.previous.disabled && this.next.disabled;
    this.status.textContent = `Page ${this.starts.length}`;
    if (this.bar.contains(focused) && focused?.matches(':disabled, [hidden]')) this.node.focus();
  }
}
