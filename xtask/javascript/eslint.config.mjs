import js from '@eslint/js';
import globals from 'globals';
import typescript from 'typescript-eslint';

// The paths are relative to the repository's root, where `npm run lint` starts ESLint.
/** @type {import('eslint').Linter.Config[]} */
export default [
  {
    ignores: [
      '**/target/',
      'clients/typescript/dist/',
      // These files predate the linter. Every other JavaScript file is checked.
      'crates/server/src/http/console/{api,app,cluster,data,health,page}.js',
      'tests/clients/{glide,ioredis,node_redis}_client.js',
      'tests/console/console.mjs',
      'tests/programs/{bullmq_jobs,jobs,rate_limiter_flexible,redlock_locks,socket_io}.js',
    ],
  },
  js.configs.recommended,
  ...typescript.configs.strict.map((config) => ({ ...config, files: ['**/*.{ts,mts}'] })),
  { rules: { eqeqeq: 'error', 'prefer-const': ['error', { destructuring: 'all' }] } },
  {
    files: ['crates/server/src/http/console/*.js'],
    languageOptions: { globals: globals.browser },
    rules: {
      // Text from keys and values must never be parsed as HTML.
      'no-restricted-properties': [
        'error',
        ...['innerHTML', 'outerHTML', 'insertAdjacentHTML'].map((property) => ({ property })),
      ],
    },
  },
  { files: ['tests/**'], languageOptions: { globals: globals.node } },
  // Playwright runs some functions of these tests in the browser.
  { files: ['tests/console/*'], languageOptions: { globals: globals.browser } },
];
