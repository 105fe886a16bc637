// Preact, its hooks, and the htm template tag in one import.

import htm from './vendor/htm.js';
import { h } from './vendor/preact.js';

export { useContext, useEffect, useErrorBoundary, useLayoutEffect, useMemo, useRef, useState } from './vendor/hooks.js';
export { createContext, render } from './vendor/preact.js';
export const html = htm.bind(h);
