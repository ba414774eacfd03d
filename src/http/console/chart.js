// A live line chart of samples, with a legend that shows the newest values or those under the pointer.

import { h, patch } from "./dom.js";
import * as format from "./format.js";
import { card } from "./widgets.js";

/**
 * @typedef {object} Series
 * @property {string} field of the samples
 * @property {string} label
 * @property {"blue" | "teal" | "violet" | "amber" | "red" | "grey"} color
 * @property {boolean} [dashed]
 * @property {boolean} [filled]
 */

/**
 * @typedef {object} ChartOptions
 * @property {string} title
 * @property {Series[]} series
 * @property {(value: number | null) => string} format
 * @property {string} idle what to say when there is no value to draw
 * @property {number} [max] a fixed top of the axis
 * @property {number[]} [steps] the allowed distances between grid lines
 */

export const HEIGHT = 156;

/** Samples that are further apart are not joined by a line. */
const GAP_MS = 60_000;

/**
 * @param {ChartOptions} options
 * @param {AbortSignal} signal
 */
export function chart(options, signal) {
  const legend = h("div", { class: "legend" });
  const idle = h("p", { class: "idle", hidden: true }, options.idle);
  const canvas = h("div", { class: "plot", role: "img", "aria-label": `Chart: ${options.title}` }, idle);
  const element = card(options.title, legend, canvas);
  let span = { min: 0, max: 1 };

  const { color, axis } = styles(element);

  /** @param {uPlot} source */
  function showLegend({ cursor, data }) {
    const index = cursor.idx ?? data[0].length - 1;
    const items = options.series.map((series, number) => {
      const swatch = h("i", { class: `swatch ${series.color}${series.dashed ? " dashed" : ""}` });
      return h("span", {}, swatch, series.label, h("b", {}, options.format(data[number + 1][index] ?? null)));
    });
    const at = cursor.idx == null ? null : data[0][index];
    patch(legend, items, at != null && h("span", { class: "at" }, format.clock(at * 1000)));
  }

  const plot = new uPlot(
    {
      width: 400,
      height: HEIGHT,
      padding: [10, 26, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false, y: false }, sync: { key: "overview" }, points: { show: false } },
      scales: {
        x: { range: () => [span.min, span.max] },
        y: { range: (_, __, max) => [0, options.max ?? Math.max(max * 1.1, 4)] },
      },
      axes: [
        {
          ...axis,
          size: 26,
          space: 80,
          grid: { show: false },
          values: (_, ticks, __, ___, step) => ticks.map((at) => tick(at, step)),
        },
        { ...axis, size: 62, space: 28, incrs: options.steps, values: (_, ticks) => ticks.map(options.format) },
      ],
      series: [
        {},
        ...options.series.map((series) => ({
          stroke: color(series.color),
          fill: series.filled ? color(series.color, 10) : undefined,
          dash: series.dashed ? [4, 4] : undefined,
          width: series.dashed ? 1 : 1.5,
          points: { show: false },
        })),
      ],
      hooks: { setCursor: [showLegend], setData: [showLegend] },
    },
    [[], ...options.series.map(() => [])],
    canvas,
  );

  fit(plot, canvas, signal);

  /**
   * @param {{ at_ms: number }[]} samples
   * @param {number} fromMs
   * @param {number} toMs
   */
  function draw(samples, fromMs, toMs) {
    span = { min: fromMs / 1000, max: toMs / 1000 };
    const points = samples.flatMap((sample, index) => {
      const isAfterGap = index > 0 && sample.at_ms - samples[index - 1].at_ms > GAP_MS;
      return isAfterGap ? [{ at_ms: sample.at_ms - 1 }, sample] : [sample];
    });
    const lines = options.series.map(({ field }) => points.map((point) => Reflect.get(point, field) ?? null));
    idle.hidden = lines.some((line) => line.some((value) => value !== null));
    plot.setData([points.map((point) => point.at_ms / 1000), ...lines]);
  }

  return { element, draw };
}

/**
 * The colours and the style of the axes for a plot inside an element.
 * @param {HTMLElement} element
 */
export function styles(element) {
  // A canvas cannot use the variables of the style sheet, so an element resolves them for the current theme.
  const probe = h("span", { hidden: true });
  element.append(probe);
  const color =
    (/** @type {string} */ name, opacity = 100) =>
    () => {
      probe.style.color = `color-mix(in srgb, var(--${name}) ${opacity}%, transparent)`;
      return getComputedStyle(probe).color;
    };
  const font = `11px ${getComputedStyle(document.body).fontFamily}`;
  const axis = { font, stroke: color("muted"), ticks: { show: false }, grid: { stroke: color("line"), width: 1 } };
  return { color, axis };
}

/**
 * Keeps a plot as wide as its element and in the current theme, until the signal ends it.
 * @param {uPlot} plot
 * @param {HTMLElement} canvas
 * @param {AbortSignal} signal
 */
export function fit(plot, canvas, signal) {
  const resizes = new ResizeObserver(() => plot.setSize({ width: canvas.clientWidth, height: HEIGHT }));
  resizes.observe(canvas);
  window.addEventListener("themechange", () => plot.redraw(), { signal });
  signal.addEventListener("abort", () => {
    resizes.disconnect();
    plot.destroy();
  });
}

/**
 * @param {number} seconds since the Unix epoch
 * @param {number} step seconds between ticks
 */
function tick(seconds, step) {
  return new Date(seconds * 1000).toTimeString().slice(0, step < 60 ? 8 : 5);
}
