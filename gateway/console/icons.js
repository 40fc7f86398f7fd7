// The logo and the icons: strokes on a grid of 24 by 24, in the colour of the surrounding text.

import { svg } from "./dom.js";

/** @type {(x: number, y: number, r: number) => string} */
const circle = (x, y, r) => `M${x - r} ${y}a${r} ${r} 0 1 0 ${2 * r} 0a${r} ${r} 0 1 0 ${-2 * r} 0`;
/** @type {(x: number, y: number, width: number, height: number) => string} */
const box = (x, y, width, height) =>
  `M${x + 2} ${y}h${width - 4}q2 0 2 2v${height - 4}q0 2-2 2h${4 - width}q-2 0-2-2v${4 - height}q0-2 2-2z`;
const RING = circle(12, 12, 9);
const SHEET = "M14 3H7Q5 3 5 5v14q0 2 2 2h10q2 0 2-2V8zv5h5";

const PATHS = {
  overview: `${circle(12, 5.5, 2.5)}${circle(5, 18, 2.5)}${circle(19, 18, 2.5)}M10.7 7.7l-4.4 8M13.3 7.7l4.4 8M7.5 18h9`,
  bucket: "M4 6.5a8 3 0 1 0 16 0a8 3 0 1 0-16 0l2 12c.4 3.2 11.6 3.2 12 0l2-12",
  key: `${circle(8, 15.5, 4.5)}M11.3 12.3 20 3.5M16.5 7l3 3`,
  token: `${box(3, 5, 18, 14)}${circle(9, 11, 2)}M6 16q3-3 6 0M15 10h3M15 14h3`,
  k2v: `${box(3, 4, 18, 16)}M3 9.5h18M3 14.7h18M9.5 4v16`,
  node: `${box(3, 4, 18, 7)}${box(3, 13, 18, 7)}M7 7.5h.01M7 16.5h.01`,
  disk: `${box(3, 13, 18, 7)}M3.3 14 6 5.5Q6.5 4 8 4h8q1.5 0 2 1.5l2.7 8.5M17 16.5h.01`,
  gateway: "M4 8h15m-4-4 4 4-4 4M20 16H5m4-4-4 4 4 4",
  zone: "M3 11l9-8 9 8M5.5 9v11h13V9M10 20v-6h4v6",
  layout: "M12 3l9 5-9 5-9-5zM3 12.5l9 5 9-5M3 16.5l9 5 9-5",
  plan: `M4 4v16h16${circle(10, 8, 1.5)}${circle(17, 14, 1.5)}`,
  work: "M3 12h4l3-8 4 16 3-8h4",
  events: "M9 6h12M9 12h12M9 18h12M4 6h.01M4 12h.01M4 18h.01",
  manual: "M12 6Q8 3.5 3 4.5v14q5-1 9 1.5 4-2.5 9-1.5v-14Q16 3.5 12 6v14",
  settings: `M4 7h8m5 0h3M4 17h3m5 0h8${circle(14.5, 7, 2.5)}${circle(9.5, 17, 2.5)}`,
  user: `${circle(12, 8, 4)}M4.5 21c0-8 15-8 15 0`,
  signOut: "M10 4H6Q4 4 4 6v12q0 2 2 2h4M10 12h11m-4-4 4 4-4 4",
  good: `${RING}M8 12.5l3 3 5-6`,
  warn: "M10.3 4.5q1.7-2.5 3.4 0L21 17.5q1 2.5-1.5 2.5h-15Q2 20 3 17.5zM12 9.5v4M12 16.7h.01",
  bad: `${RING}M9 9l6 6m0-6-6 6`,
  info: `${RING}M12 11v5M12 8h.01`,
  check: "M5 12.5l5 5 9-11",
  close: "M6 6l12 12M18 6 6 18",
  menu: "M4 6h16M4 12h16M4 18h16",
  plus: "M12 5v14M5 12h14",
  left: "M15 5l-7 7 7 7",
  right: "M9 5l7 7-7 7",
  up: "M5 15l7-7 7 7",
  down: "M5 9l7 7 7-7",
  more: `${circle(5, 12, 0.8)}${circle(12, 12, 0.8)}${circle(19, 12, 0.8)}`,
  search: `${circle(11, 11, 7)}M16 16l5 5`,
  copy: `${box(9, 9, 12, 12)}M5 15q-2 0-2-2V5q0-2 2-2h8q2 0 2 2`,
  edit: "M4 20l1-5L16 4l4 4L9 19zM13.5 6.5l4 4",
  trash: "M4 7h16M9 7V4h6v3M6 7l1 13h10l1-13M10 11v5m4-5v5",
  upload: "M12 15V4M7.5 8.5 12 4l4.5 4.5M4 15v3q0 2 2 2h12q2 0 2-2v-3",
  download: "M12 4v11m-4.5-4.5L12 15l4.5-4.5M4 15v3q0 2 2 2h12q2 0 2-2v-3",
  send: "M21 3 3 10.5l7.5 3 3 7.5zL10.5 13.5",
  link: "M9.5 14.5l5-5M11 6.5l1.5-1.5a4.5 4.5 0 0 1 6.5 6.5L17.5 13M13 17.5 11.5 19A4.5 4.5 0 0 1 5 12.5L6.5 11",
  external: "M14 4h6v6m0-6-9 9M18 14v4q0 2-2 2H6q-2 0-2-2V8q0-2 2-2h4",
  refresh: "M20 12a8 8 0 1 1-2.5-5.8L20 8.5M20 4v4.5h-4.5",
  history: "M4 12a8 8 0 1 0 2.5-5.8L4 8.5M4 4v4.5h4.5M12 8v4.5l3 1.5",
  clock: `${RING}M12 7v5l3.5 2`,
  globe: `${RING}M3 12h18M12 3c-5 5-5 13 0 18 5-5 5-13 0-18`,
  lock: `${box(5, 11, 14, 10)}M8 11V7a4 4 0 0 1 8 0v4`,
  shield: "M12 3l8 3v6q0 6.5-8 9-8-2.5-8-9V6zM9 12l2.2 2.2L15 10",
  eye: `M2.5 12c4-9 15-9 19 0-4 9-15 9-19 0${circle(12, 12, 3)}`,
  website: `${box(3, 4, 18, 16)}M3 9h18M6.5 6.5h.01M9.5 6.5h.01`,
  list: "M4 6h16M4 12h16M4 18h16",
  grid: `${box(4, 4, 7, 7)}${box(13, 4, 7, 7)}${box(4, 13, 7, 7)}${box(13, 13, 7, 7)}`,
  folder: "M3 7q0-2 2-2h4l2 2.5h8q2 0 2 2V17q0 2-2 2H5q-2 0-2-2z",
  file: SHEET,
  text: `${SHEET}M9 13h6M9 17h4`,
  pdf: `${SHEET}M9.5 18v-6H12a2 2 0 0 1 0 4H9.5`,
  code: `${SHEET}M10.5 12.5l-2 2.2 2 2.3M13.5 12.5l2 2.2-2 2.3`,
  table: `${SHEET}M8.5 12h7v6h-7zM8.5 15h7M12 12v6`,
  image: `${box(3, 4, 18, 16)}${circle(8.5, 9.5, 1.5)}M5 20l10-9 6 5.5`,
  video: `${box(3, 5, 18, 14)}M10 9l5 3-5 3z`,
  audio: `M9 17.5V6l11-2v11.5${circle(6.5, 17.5, 2.5)}${circle(17.5, 15.5, 2.5)}`,
  archive: "M3 4h18v5H3zM5 9v9q0 2 2 2h10q2 0 2-2V9M10 13h4",
};

/** @typedef {keyof typeof PATHS} IconName */

/**
 * An icon. Screen readers skip it, so text or a label must say the same.
 * @param {IconName} name
 * @param {string} [classes]
 */
export function icon(name, classes = "") {
  const attributes = { class: `icon ${classes}`, viewBox: "0 0 24 24", "aria-hidden": "true" };
  return svg("svg", attributes, svg("path", { d: PATHS[name] }));
}

/** A barn roof over three bales: one store, three copies. `index.html` has the same drawing as its icon. */
export function logo() {
  /** @type {(x: number, y: number) => SVGElement} */
  const bale = (x, y) => svg("rect", { x, y, width: 8, height: 6, rx: 1.5 });
  return svg(
    "svg",
    { class: "logo", viewBox: "0 0 32 32", "aria-hidden": "true" },
    svg("path", { d: "M3 27V17L7 8l9-4.5L25 8l4 9v10" }),
    [bale(12, 14), bale(7.2, 21.7), bale(16.8, 21.7)],
  );
}
