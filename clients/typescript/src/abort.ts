/** Cancellation. Thousands of calls may share a signal, which warns of more than ten listeners. So it gets one. */

const listeners = new WeakMap<AbortSignal, Set<() => void>>();

/** Calls `stop` if the signal is aborted later. Returns a function that undoes this. */
export function onAbort(signal: AbortSignal, stop: () => void): () => void {
  if (!listeners.has(signal)) signal.addEventListener('abort', () => stops.forEach((each) => each()));
  const stops = listeners.getOrInsert(signal, new Set());
  stops.add(stop);
  return () => stops.delete(stop);
}
