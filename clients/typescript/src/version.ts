/** How this package names itself to servers and tracers. A test compares it with `package.json`. */

export const NAME = 'firn-client';
export const VERSION = '0.1.6';
export const USER_AGENT = `${NAME}-typescript/${VERSION}`;
