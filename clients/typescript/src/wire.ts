/** What the client needs of an HTTP library, and its implementation with `fetch`. */

/** The codes with which Node.js reports that it has sent nothing. After any other failure, it may have. */
const NOT_CONNECTED = /^(ECONNREFUSED|UND_ERR_CONNECT_TIMEOUT|ERR_SSL_WRONG_VERSION_NUMBER)$/;
const CONNECTING_CALLS = ['connect', 'getaddrinfo'];

export interface Message {
  method: string;
  target: string;
  body?: string | Uint8Array;
  headers?: Record<string, string>;
  /** It gets a new connection, which is closed afterwards. */
  isAlone?: boolean;
}

export type Failure = Error & { code?: string; syscall?: string };

export interface Listener {
  /** Whether the server may have got the request. */
  mayHaveSent: boolean;
  onSent(): void;
  onHead(status: number, header: (name: string) => string | undefined): void;
  /** Returns whether more is wanted before `resume`. */
  onPiece(piece: Uint8Array): boolean;
  onEnd(): void;
  onFailure(failure: Failure): void;
}

export interface Transfer {
  resume(): void;
  abort(): void;
}

/** The connections to one address. */
export interface Wire {
  readonly base: string;
  send(message: Message, listener: Listener): Transfer;
  closeIdle?(): void;
}

export function isBadCertificate(failure: Failure): boolean {
  return /CERT|LEAF_SIGNATURE/.test(failure.code ?? '');
}

/** `fetch` chooses its connections by itself. */
export function fetchWire(base: string, send: typeof fetch): Wire {
  return {
    base,
    send({ method, target, body, headers }, listener) {
      const controller = new AbortController();
      let reader: ReadableStreamDefaultReader<Uint8Array> | undefined;
      let resume: (() => void) | undefined;

      async function run(): Promise<void> {
        const init = { method, body, headers, redirect: 'manual', signal: controller.signal } as RequestInit;
        const response = await send(base + target, init);
        reader = response.body?.getReader();
        listener.onHead(response.status, (name) => response.headers.get(name) ?? undefined);
        for (let piece = await reader?.read(); piece?.value; piece = await reader?.read()) {
          if (!listener.onPiece(piece.value)) await new Promise<void>((resolve) => (resume = resolve));
        }
        listener.onEnd();
      }

      listener.mayHaveSent = true;
      run().catch((error: Error) => {
        const failure = (error.cause ?? error) as Failure;
        const isRefused = NOT_CONNECTED.test(failure.code ?? '') || CONNECTING_CALLS.includes(failure.syscall ?? '');
        listener.mayHaveSent = !isRefused && !isBadCertificate(failure);
        listener.onFailure(failure);
      });
      return {
        resume: () => resume?.(),
        abort() {
          controller.abort();
          reader?.cancel().catch(() => undefined);
        },
      };
    },
  };
}
