/** Warns if the process exits while its bulk writers have writes that were neither applied nor reported as failed. */

interface Runtime {
  process?: {
    on?(event: 'exit', listener: () => void): void;
    off?(event: 'exit', listener: () => void): void;
  };
}

let unsettled = 0;

export function countUnsettled(change: number): void {
  const before = unsettled;
  unsettled += change;
  if (before === 0 && unsettled > 0) (globalThis as Runtime).process?.on?.('exit', warn);
  if (before > 0 && unsettled === 0) (globalThis as Runtime).process?.off?.('exit', warn);
}

/** `process.emitWarning` would need another turn of the event loop. */
function warn(): void {
  console.warn(`firn-client: a bulk writer was not closed, and ${unsettled} writes may be lost`);
}
