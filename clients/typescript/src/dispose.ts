/**
 * Declares the symbols of `using` and `await using`, so that the types of this package also compile in a project
 * without the library `esnext.disposable`.
 */

declare global {
  interface SymbolConstructor {
    readonly dispose: unique symbol;
    readonly asyncDispose: unique symbol;
  }
}

export {};
