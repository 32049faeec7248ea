// The page that lists the secondary indexes of a namespace, and runs a query.

import { command, json } from './api.js';
import { bytesOf, compare, preview } from './bytes.js';
import { labelled, messageOf } from './forms.js';
import { formatLink, parametersOf, remember, withParameters } from './link.js';
import { count, make, note, table } from './page.js';
import { previewKey } from './tuples.js';

const SHOWN_HITS = 20;

/** @typedef {import('./bytes.js').Scalar} Scalar */
/**
 * @typedef {object} Info
 * @property {Scalar} index_name
 * @property {{ key_type: string, prefixes: Scalar[] }} index_definition
 * @property {{ attribute: Scalar, type: string }[]} attributes
 * @property {number} num_docs
 * @property {number} hash_indexing_failures
 * @property {number} percent_indexed
 */
/** @typedef {{ id: Scalar, extra_attributes: Record<string, Scalar> | Scalar[][] }} Hit */

/** @type {(value: Scalar) => string} */
const shown = (value) => preview(bytesOf(value));

/** @type {(info: Info) => unknown[]} */
const indexRow = (info) => [
  shown(info.index_name),
  `${info.index_definition.key_type} ${info.index_definition.prefixes.map((prefix) => `${shown(prefix)}*`).join(' ')}`,
  info.attributes.map(({ attribute, type }) => `${shown(attribute)} ${type}`).join(', '),
  info.percent_indexed < 1 ? make('span', { class: 'warn' }, `building: ${Math.floor(info.percent_indexed * 100)} %`) : 'built',
  count(info.num_docs),
  count(info.hash_indexing_failures),
];

/** @type {(ns: string, hit: Hit) => unknown[]} */
function hitRow(ns, { id, extra_attributes: fields }) {
  const pairs = Array.isArray(fields) ? fields : Object.entries(fields);
  return [
    make('a', { href: formatLink({ ns, key: bytesOf(id) }) }, previewKey(bytesOf(id))),
    pairs.map(([name, value]) => `${shown(name)}: ${shown(value)}`).join(', '),
  ];
}

/** @type {(ns: string, names: Scalar[]) => HTMLElement} */
function searchForm(ns, names) {
  const given = parametersOf(location.hash);
  const givenName = given.bytes('index');
  const givenAt = givenName ? names.findIndex((name) => compare(bytesOf(name), givenName) === 0) : -1;
  const index = make('select', {}, names.map((name, at) => make('option', { selected: at === givenAt }, shown(name))));
  const givenQuery = givenName ? given.text('query') : '*';
  const query = make('input', { value: givenQuery, spellcheck: 'false', autocomplete: 'off' });
  const results = make('div', { role: 'status' });
  const chosenName = () => bytesOf(names[index.selectedIndex]);
  const search = async () => {
    try {
      const name = chosenName();
      /** @type {{ total_results: number, results: Hit[] }} */
      const found = await command(ns, 'FT.SEARCH', name, query.value, 'LIMIT', 0, SHOWN_HITS, 'DIALECT', 2);
      const total = found.total_results;
      const part = total > SHOWN_HITS ? `. The first ${SHOWN_HITS} are shown` : '';
      results.replaceChildren(
        make('p', {}, `${count(total)} ${total === 1 ? 'match' : 'matches'}${part}.`),
        table(['Key', 'Content'], found.results.map((hit) => hitRow(ns, hit)), '', true));
    } catch (error) {
      results.replaceChildren(note(messageOf(error), 'bad'));
    }
  };
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    remember(withParameters(`#/indexes/${encodeURIComponent(ns)}`, { index: chosenName(), query: query.value }));
    search();
  };
  if (givenAt >= 0) search();
  return make('form', { onsubmit },
    make('h2', {}, 'Search'),
    labelled('Index', index),
    labelled('Query', query, 'For example: tea @city:{berlin} @price:[0 10]'),
    make('button', { class: 'main' }, 'Search'),
    results);
}

/**
 * @param {HTMLElement} main
 * @param {string[]} path The namespace, if it is not the default one.
 */
export async function show(main, [encoded = 'default']) {
  const ns = decodeURIComponent(encoded);
  /** @type {[{ namespaces: { name: string }[] }, Scalar[]]} */
  const [{ namespaces }, names] = await Promise.all([json('/v1/ns'), command(ns, 'FT._LIST')]);
  /** @type {Info[]} */
  const infos = [];
  for (const name of names) infos.push(await command(ns, 'FT.INFO', bytesOf(name)));
  const choice = make('select', { 'aria-label': 'Namespace', onchange: () => (location.hash = `#/indexes/${encodeURIComponent(choice.value)}`) },
    namespaces.map(({ name }) => make('option', { selected: name === ns }, name)));
  main.replaceChildren(
    make('div', { class: 'bar title' }, make('h1', {}, 'Indexes'), choice),
    table(['Name', 'Keys', 'Fields', 'State', '#Documents', '#Invalid'], infos.map(indexRow),
      'This namespace has no index. A Redis client creates one with FT.CREATE.', true),
    names.length ? searchForm(ns, names) : '');
}
