// The type codes and limits of the encoding of FoundationDB's tuple layer.

export const NULL = 0x00;
export const BYTES = 0x01;
export const TEXT = 0x02;
export const NESTED = 0x05;
export const LONG_NEGATIVE = 0x0b;
export const ZERO = 0x14;
export const LONG_POSITIVE = 0x1d;
export const FLOAT = 0x20;
export const DOUBLE = 0x21;
export const FALSE = 0x26;
export const TRUE = 0x27;
export const UUID = 0x30;
/** After a zero byte, it says that the zero is content and not the end. */
export const ESCAPE = 0xff;
export const ALL_BITS = 0xff;
export const SIGN_BIT = 0x80;
export const UUID_BYTES = 16;
export const MOST_DEPTH = 100;
