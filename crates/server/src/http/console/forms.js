// Form controls, and forms that keep what was typed until the server has accepted it.

import { EMPTY, encode, fromEscaped, plainText, toEscaped } from './bytes.js';
import { markSaved, mayDiscard } from './drafts.js';
import { button, make, note } from './page.js';
import { Retries } from './retry.js';

/**
 * @template T
 * @typedef {{ node: HTMLElement, read: () => T }} Input
 */

/** @typedef {(send: import('./retry.js').Send) => Promise<unknown>} Submit Writes data through `send`. */

/** @type {(error: unknown) => string} */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));

/** @type {(label: string, control: HTMLElement, hint?: string) => HTMLElement} */
export const labelled = (label, control, hint) => make('div', { class: 'field' },
  make('label', {}, make('span', {}, label), control), hint && make('small', { class: 'faint' }, hint));

/**
 * @param {string} label
 * @param {string} text
 * @param {number} rows The height. With one row, Enter submits the form.
 */
export function textArea(label, text, rows) {
  /** @type {HTMLTextAreaElement} */
  const area = make('textarea', { 'aria-label': label, rows, spellcheck: 'false', autocapitalize: 'off' });
  area.value = text;
  area.onkeydown = (event) => {
    if (event.key !== 'Enter' || event.shiftKey || event.isComposing || rows > 1) return;
    event.preventDefault();
    area.form?.requestSubmit();
  };
  return area;
}

/**
 * An input for any bytes. Those that are not plain text are edited as \xNN escapes.
 * @param {string} label
 * @param {Uint8Array} bytes
 * @param {number} rows The height. With one row, Enter submits the form.
 * @returns {Input<Uint8Array>}
 */
export function bytesInput(label, bytes = EMPTY, rows = 1) {
  const plain = plainText(bytes);
  const area = textArea(label, plain ?? toEscaped(bytes), rows);
  /** @type {HTMLInputElement} */
  const escapes = make('input', { type: 'checkbox', checked: plain === null, 'aria-label': `\\xNN escapes in ${label}` });
  const read = () => (escapes.checked ? fromEscaped(area.value) : encode(area.value));
  const heading = make('div', { class: 'heading' }, make('span', {}, label), make('label', { class: 'faint' }, escapes, '\\xNN escapes'));
  return { node: make('div', { class: 'field' }, heading, area), read };
}

/**
 * A form that runs `submit` once at a time and shows its error. `close` is called after success, or on Cancel,
 * which asks if something has been changed. Ctrl+Enter and Cmd+Enter submit it from any control.
 * @param {(Node | false | null)[]} content
 * @param {string} action The text of the submit button.
 * @param {Submit} submit
 * @param {(isDone: boolean) => void} close
 * @param {string} kind The class of the submit button.
 * @returns {HTMLFormElement}
 */
export function form(content, action, submit, close, kind = 'main') {
  const problem = make('div');
  const retries = new Retries();
  let isBusy = false;
  const onsubmit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    if (isBusy) return;
    isBusy = true;
    try {
      await submit(retries.send);
      close(true);
    } catch (error) {
      problem.replaceChildren(note(messageOf(error), 'bad'));
    }
    isBusy = false;
  };
  const cancel = () => {
    if (mayDiscard(node)) close(false);
  };
  const onkeydown = (/** @type {KeyboardEvent} */ event) => {
    if (event.key === 'Escape') {
      event.preventDefault();
      cancel();
    } else if (event.key === 'Enter' && (event.ctrlKey || event.metaKey) && !event.defaultPrevented) {
      event.preventDefault();
      node.requestSubmit();
    }
  };
  /** @type {HTMLFormElement} */
  const node = make('form', { class: 'editor', onsubmit, onkeydown }, content, problem, make('div', { class: 'bar' },
    make('button', { type: 'submit', class: kind }, action), button('Cancel', cancel)));
  markSaved(node);
  return node;
}

/**
 * Shows a form in a modal dialog. Resolves to whether it was submitted successfully.
 * @param {string} title
 * @param {(Node | false | null)[]} content
 * @param {string} action
 * @param {Submit} submit
 * @param {string} [kind]
 * @returns {Promise<boolean>}
 */
export function formDialog(title, content, action, submit, kind) {
  return new Promise((resolve) => {
    const node = form(content, action, submit, (isDone) => {
      dialog.close();
      dialog.remove();
      resolve(isDone);
    }, kind);
    /** @type {HTMLDialogElement} */
    const dialog = make('dialog', { class: 'form', 'aria-label': title }, make('h1', {}, title), node);
    dialog.oncancel = (event) => {
      if (!mayDiscard(dialog)) event.preventDefault();
    };
    dialog.onclose = () => {
      dialog.remove();
      resolve(false);
    };
    // Inside the page, so that it goes when the user leaves the page.
    document.getElementById('main')?.append(dialog);
    dialog.showModal();
    focusFirst(node);
  });
}

/**
 * Focuses the first text control, or else Cancel.
 * @param {HTMLElement} node
 */
export function focusFirst(node) {
  const first = node.querySelector('textarea, input:not([type=checkbox])') ?? node.querySelector('.bar:last-child [type=button]');
  if (first instanceof HTMLElement) first.focus();
}

/**
 * Focuses the first value of a hash field or stream entry. Other elements have no name before their value.
 * @param {HTMLElement} node
 */
export function focusValue(node) {
  const value = node.querySelector('textarea[aria-label=Value]');
  if (value instanceof HTMLElement) value.focus();
  else focusFirst(node);
}
