// The page that browses a range of keys, in either direction, and counts it.
//
// Each page is read when it is shown. A snapshot would expire while somebody looks at one.
//
// The URL holds the range, and its entry in the browser's history holds the page within it.

import { base64url, fromBase64, json, place } from './api.js';
import { compare, preview } from './bytes.js';
import { messageOf } from './forms.js';
import { keyInput } from './keyinput.js';
import { formatLink, parametersOf, remember, withParameters } from './link.js';
import { button, count, make, note, table, until } from './page.js';
import { PAGE_ITEMS, Pager } from './pager.js';
import { previewKey } from './tuples.js';
import { DOCUMENT } from './types.js';

/** More than a preview shows, and a whole number of base64 groups. */
const DECODED_CHARACTERS = 4096;
/** A checked box in the URL. */
const CHECKED = 'true';

/** @typedef {{ key_b64: string, value_b64?: string, type?: string, version: number, expires_at_ms?: number }} Entry */

/** @param {Entry} entry */
function valueCell({ type, value_b64: value = '' }) {
  if (type && type !== DOCUMENT) return make('span', { class: 'faint' }, type);
  return make('span', { class: 'key' }, preview(fromBase64(value.slice(0, DECODED_CHARACTERS))));
}

/** @type {(ns: string, entries: Entry[], hasValues: boolean) => HTMLElement} */
function entryTable(ns, entries, hasValues) {
  const rows = entries.map((entry) => {
    const key = fromBase64(entry.key_b64);
    return [
      make('a', { class: 'key', href: formatLink({ ns, key }) }, previewKey(key)),
      ...(hasValues ? [valueCell(entry)] : []),
      entry.expires_at_ms ? until(entry.expires_at_ms) : '\u2013',
      String(entry.version),
    ];
  });
  return table(['Key', ...(hasValues ? ['Value'] : []), 'Expires', '#Version'], rows, 'No keys in this range.', true);
}

/**
 * @param {string} text
 * @param {boolean} checked
 */
function checkbox(text, checked) {
  /** @type {HTMLInputElement} */
  const box = make('input', { type: 'checkbox', checked });
  return { node: make('label', {}, box, text), read: () => box.checked };
}

/** @param {HTMLElement} main */
export async function show(main) {
  /** @type {{ namespaces: { name: string }[] }} */
  const { namespaces } = await json('/v1/ns');
  if (!main.isConnected) return;
  const given = parametersOf(location.hash);
  const chosen = given.text('ns') || 'default';
  const names = new Set([...namespaces.map(({ name }) => name), ...(given.text('ns') ? [chosen] : [])]);
  const namespace = make('select', { 'aria-label': 'Namespace' },
    [...names].map((name) => make('option', { value: name, selected: name === chosen }, name)));
  const bounds = {
    start: keyInput('Start', given.bytes('start')),
    end: keyInput('End', given.bytes('end')),
    prefix: keyInput('Prefix', given.bytes('prefix'), { mayBeTuple: given.text('tuple_prefix') === CHECKED }),
  };
  const includeEnd = checkbox('Include the end', given.text('include_end') === CHECKED);
  const descending = checkbox('Descending', given.text('descending') === CHECKED);
  const values = checkbox('Values', given.text('values') === CHECKED);
  const total = make('span', { role: 'status' });
  const results = make('div');
  let counting = new AbortController();

  const rangePath = () => {
    const prefix = bounds.prefix.read();
    const range = { start: bounds.start.read().bytes, end: bounds.end.read().bytes, prefix: prefix.bytes };
    let isEndIncluded = includeEnd.read();
    if (prefix.end && (!range.end.length || compare(range.end, prefix.end) >= 0)) {
      range.end = prefix.end;
      isEndIncluded = false;
    }
    let path = `${place(namespace.value)}/range?key_enc=base64url&include_end=${isEndIncluded}`;
    for (const [name, bound] of Object.entries(range)) {
      if (bound.length) path += `&${name}=${base64url(bound)}`;
    }
    return path;
  };
  const link = () => {
    const parameters = Object.entries(bounds).map(([name, input]) => [name, input.read().bytes]);
    return withParameters('#/range', {
      ns: namespace.value,
      ...Object.fromEntries(parameters.filter(([, bound]) => bound.length)),
      tuple_prefix: bounds.prefix.read().end !== null && CHECKED,
      include_end: includeEnd.read() && CHECKED,
      descending: descending.read() && CHECKED,
      values: values.read() && CHECKED,
    });
  };
  const forgetCount = () => {
    counting.abort();
    total.replaceChildren();
  };
  const countKeys = async () => {
    forgetCount();
    counting = new AbortController();
    const { signal } = counting;
    total.replaceChildren('Counting\u2026 ', button('Stop', forgetCount));
    try {
      remember(link());
      const page = await json(`${rangePath()}&count_only`, { signal });
      total.replaceChildren(`${count(page.count)} ${page.count === 1 ? 'key' : 'keys'}`);
    } catch (error) {
      if (!signal.aborted) total.replaceChildren(make('span', { class: 'bad' }, messageOf(error)));
    }
  };
  const newPager = () => {
    const ns = namespace.value;
    const hasValues = values.read();
    const path = `${rangePath()}&reverse=${descending.read()}&keys_only=${!hasValues}&limit=${PAGE_ITEMS}&enc=base64`;
    const read = async (/** @type {string} */ cursor) => {
      /** @type {{ entries: Entry[], next_cursor: string | null }} */
      const page = await json(path, { headers: cursor ? { 'KV-Cursor': cursor } : {} });
      return { items: page.entries, next: page.next_cursor };
    };
    const hash = location.hash;
    /** @type {Pager<Entry>} */
    const pager = new Pager(read, (entries) => {
      if (pager.node.isConnected) history.replaceState({ starts: pager.starts }, '', hash);
      return entryTable(ns, entries, hasValues);
    });
    return pager;
  };
  const browse = (/** @type {Event} */ event) => {
    event.preventDefault();
    try {
      remember(link());
      const pager = newPager();
      results.replaceChildren(pager.node);
      pager.restart();
    } catch (error) {
      results.replaceChildren(note(messageOf(error), 'bad'));
    }
  };

  main.replaceChildren(make('div', { class: 'range' },
    make('form', { onsubmit: browse, oninput: forgetCount },
      make('div', { class: 'bar title' }, make('h1', {}, 'Range'), namespace),
      make('div', { class: 'bounds' }, Object.values(bounds).map(({ node }) => node)),
      make('div', { class: 'bar' }, includeEnd.node, descending.node, values.node),
      make('div', { class: 'bar' }, make('button', { class: 'main' }, 'Show'), button('Count', countKeys), total)),
    results));
  if (given.text('ns')) {
    const pager = newPager();
    results.replaceChildren(pager.node);
    pager.turn(history.state?.starts ?? pager.starts);
  }
  return forgetCount;
}
