// Knows which forms hold changes that are not saved. Whatever would remove such a form asks first.

/** @type {WeakMap<Element, string>} What each form held when it was opened or last saved. */
const savedStates = new WeakMap();

/** @param {Element} form */
function stateOf(form) {
  const controls = [...form.querySelectorAll('input'), ...form.querySelectorAll('textarea')];
  const isCheckbox = (/** @type {Element} */ control) => control.matches('[type=checkbox]');
  return JSON.stringify(controls.map((control) => (isCheckbox(control) ? control.matches(':checked') : control.value)));
}

/**
 * From now on, the form is a draft whenever it differs from what it holds now.
 * @param {HTMLFormElement} form
 */
export function markSaved(form) {
  savedStates.set(form, stateOf(form));
}

/** @type {(node: Element) => boolean} */
const isDraft = (node) => savedStates.has(node) && savedStates.get(node) !== stateOf(node);

/** @type {(within?: Element) => boolean} */
export const hasDrafts = (within = document.body) => [within, ...within.querySelectorAll('form')].some(isDraft);

/**
 * Asks if there is a draft. The browser's own question blocks, so the page cannot change before the answer.
 * @type {(within?: Element) => boolean}
 */
export const mayDiscard = (within) => !hasDrafts(within) || confirm('Discard your unsaved changes?');
