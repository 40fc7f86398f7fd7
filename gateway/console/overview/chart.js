// A line chart of the last hour. Pointing at it, or the arrow keys, show the values of one step in the legend.

import { h, replace, svg } from "../dom.js";

/** @typedef {{name: string, values: (number | null)[], colour: string}} Series `colour` names a CSS variable */

const HOUR = 3600;
/** The time axis of a young cluster is shorter than an hour: the first of these that holds its history. */
const SPANS = [300, 600, 900, 1200, 1800, 2700, HOUR];

/**
 * The smallest round number that is not below `value`, and whose half is round too.
 * @param {number} value
 */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * ([1, 2, 4, 6, 8].find((factor) => factor * power >= value) ?? 10);
}

/**
 * The runs of consecutive values, as points; `null` leaves a gap.
 * @param {(number | null)[]} values
 * @param {(index: number) => number} x
 * @param {(value: number) => number} y
 */
function runs(values, x, y) {
  /** @type {[number, number][][]} */
  const all = [[]];
  values.forEach((value, i) => (value === null ? all.push([]) : all.at(-1)?.push([x(i), y(value)])));
  return all.filter((run) => run.length);
}

/**
 * @param {string} title
 * @param {(value: number) => string} format
 * @param {number} floor the least top of the axis, so that noise stays flat
 * @returns {{element: HTMLElement, draw: (times: string[], stepSecs: number, series: Series[]) => void}}
 */
export function chart(title, format, floor) {
  const legend = h("div", { class: "legend" });
  const when = h("small");
  const axis = h("div", { class: "axis", "aria-hidden": "true" });
  const ticks = h("div", { class: "ticks", "aria-hidden": "true" });
  const drawing = svg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" });
  const cursor = h("i", { hidden: true });
  const blank = h("small", {}, "No data yet");
  const plot = h("div", { class: "plot", tabindex: "0", role: "img" }, drawing, cursor, blank);
  /** @type {{times: string[], series: Series[], slots: number}} */
  let data = { times: [], series: [], slots: 2 };
  /** @type {number | null} */
  let selected = null;

  /** @param {number} index */
  const x = (index) => 100 - ((data.times.length - 1 - index) * 100) / (data.slots - 1);
  /** @param {number | null} index `null` selects the newest step */
  const select = (index) => {
    const last = data.times.length - 1;
    selected = index === null || last < 0 ? null : Math.max(0, Math.min(last, index));
    const shown = selected ?? last;
    cursor.hidden = selected === null;
    cursor.style.left = `${x(shown)}%`;
    when.textContent = selected === null ? "" : new Date(data.times[shown] ?? 0).toLocaleTimeString();
    replace(
      legend,
      data.series.map(({ name, values, colour }) => {
        const value = values[shown] ?? null;
        return h(
          "div",
          { style: { "--colour": `var(${colour})` } },
          h("small", {}, name),
          h("strong", {}, value === null ? "–" : format(value)),
        );
      }),
    );
  };
  plot.addEventListener("pointermove", (event) => {
    const { right, width } = plot.getBoundingClientRect();
    select(data.times.length - 1 - Math.round(((right - event.clientX) / width) * (data.slots - 1)));
  });
  plot.addEventListener("keydown", (event) => {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (step) select((selected ?? data.times.length - 1) + step);
  });
  for (const event of ["pointerleave", "blur"]) plot.addEventListener(event, () => select(null));

  return {
    element: h("figure", { class: "chart" }, h("figcaption", {}, h("h3", {}, title), when), legend, axis, plot, ticks),
    draw(times, stepSecs, series) {
      const span = SPANS.find((seconds) => seconds >= times.length * stepSecs) ?? HOUR;
      data = { times, series, slots: Math.max(span / stepSecs, times.length) };
      const peak = Math.max(0, ...series.flatMap(({ values }) => values.map((value) => value ?? 0)));
      const top = roundUp(Math.max(floor, peak));
      const paths = series.toReversed().flatMap(({ values, colour }) =>
        runs(values, x, (value) => 100 - (value / top) * 100).flatMap((run) => {
          const style = { color: `var(${colour})` };
          // `h0` makes a run of one point visible, as a dot.
          const line = `M${run.join("L")}h0`;
          return [
            svg("path", { class: "area", style, d: `${line}V100H${run[0]?.[0]}z` }),
            svg("path", { style, d: line }),
          ];
        }),
      );
      drawing.replaceChildren(...paths);
      blank.hidden = paths.length > 0;
      replace(
        axis,
        [format(top), format(top / 2), "0"].map((text) => h("span", {}, text)),
      );
      replace(ticks, h("span", {}, `${span / 60} min ago`), h("span", {}, "now"));
      plot.ariaLabel = `${title} in the last ${span / 60} minutes: at most ${format(peak)}`;
      select(selected);
    },
  };
}
