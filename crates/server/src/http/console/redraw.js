// Updates a part of the page in place. What has not changed keeps its focus, its selection and its scroll position.

/** Elements that only hold others. They must have no event listeners, because an old one stands in for a new one. */
const CONTAINERS = 'div, p, span, table, thead, tbody, tr, td';

/** @type {(old: Node, next: Node) => boolean} */
const isSameContainer = (old, next) =>
  old instanceof Element && old.matches(CONTAINERS) && old.cloneNode().isEqualNode(next.cloneNode());

/** @type {(parent: Node, children: Node[]) => void} */
function patch(parent, children) {
  const current = [...parent.childNodes];
  for (const [at, next] of children.entries()) {
    const old = current[at];
    if (!old) parent.appendChild(next);
    else if (isSameContainer(old, next)) patch(old, [...next.childNodes]);
    else if (!old.isEqualNode(next)) old.replaceWith(next);
  }
  for (const old of current.slice(children.length)) old.remove();
}

/**
 * Makes the children of a node look like the given ones. If the focused control is replaced, the focus goes to the one
 * with the same ID. Equal controls must do the same, so a button's ID names what it acts on.
 * @type {(node: HTMLElement, children: Node[]) => void}
 */
export function redraw(node, children) {
  const focused = document.activeElement;
  patch(node, children);
  if (focused?.id && !focused.isConnected) document.getElementById(focused.id)?.focus({ preventScroll: true });
}
