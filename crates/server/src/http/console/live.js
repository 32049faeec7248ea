// A page that refreshes itself. While it cannot, it says so and turns grey, so that it never stays green.

import { Refused } from './api.js';
import { messageOf } from './forms.js';
import { make, note } from './page.js';
import { redraw } from './redraw.js';

/** A reply takes seconds while a shard is down. This only ends a request that will never get one. */
const LOAD_TIMEOUT_MS = 30000;

/**
 * @typedef {object} Source
 * @property {string} title
 * @property {number} intervalMs The time from one reply to the next request.
 * @property {(signal: AbortSignal) => Promise<() => void>} load Reads the state, and returns a function that draws it.
 * @property {(error: Refused) => string[] | null | Promise<string[] | null>} explain Why this server or user has no
 *   such page. Null if the error is a failure.
 */

export class LivePage {
  /** @type {HTMLElement} Where the source draws. */
  content = make('div');
  /** @type {HTMLElement} */
  trouble = make('div');
  /** @type {HTMLElement} */
  refusal = make('div');
  latestLoad = 0;
  timer = 0;
  hasState = false;

  /**
   * @param {HTMLElement} main
   * @param {Source} source
   */
  constructor(main, source) {
    this.main = main;
    this.source = source;
  }

  /** Shows the page. Resolves to a function that stops refreshing it. */
  async start() {
    await this.refresh();
    this.main.replaceChildren(this.trouble, this.refusal, this.content);
    // The header notices a server that hangs long before a load times out.
    const markUnreachable = () => this.markStale('Cannot reach the server.');
    addEventListener('unreachable', markUnreachable);
    return () => {
      this.latestLoad += 1;
      clearTimeout(this.timer);
      removeEventListener('unreachable', markUnreachable);
    };
  }

  /**
   * Runs a change that the user has asked for. Its error stays on the page until the next change.
   * @param {() => Promise<unknown>} change
   */
  async attempt(change) {
    this.refusal.replaceChildren();
    try {
      await change();
    } catch (error) {
      this.refusal.replaceChildren(note(messageOf(error), 'bad'));
      this.refusal.scrollIntoView({ block: 'nearest' });
    }
    await this.refresh();
  }

  async refresh() {
    clearTimeout(this.timer);
    const thisLoad = ++this.latestLoad;
    const isWanted = !document.hidden || thisLoad === 1;
    const show = isWanted ? await this.load() : null;
    if (thisLoad !== this.latestLoad || !this.main.isConnected) return;
    this.timer = setTimeout(() => this.refresh(), this.source.intervalMs);
    show?.();
  }

  /** @returns {Promise<() => void>} A function that shows the outcome. */
  async load() {
    try {
      const draw = await this.source.load(AbortSignal.timeout(LOAD_TIMEOUT_MS));
      return () => this.showState(draw);
    } catch (error) {
      const reasons = error instanceof Refused ? await this.source.explain(error) : null;
      if (reasons) return () => this.showReasons(reasons);
      return () => this.markStale(messageOf(error));
    }
  }

  /** @param {() => void} draw */
  showState(draw) {
    this.hasState = true;
    this.content.hidden = false;
    this.content.classList.remove('stale');
    this.trouble.replaceChildren();
    draw();
  }

  /** @param {string[]} reasons */
  showReasons(reasons) {
    this.hasState = false;
    this.content.hidden = true;
    redraw(this.trouble, [make('h1', {}, this.source.title), ...reasons.map((reason) => note(reason))]);
  }

  /** @param {string} message */
  markStale(message) {
    this.content.classList.add('stale');
    redraw(this.trouble, [note(this.hasState ? `${message} The page shows the last known state.` : message, 'bad')]);
  }
}
