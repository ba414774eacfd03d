// The hit ratio that the cluster would have with less memory or with more.

import { HEIGHT, fit, styles } from "../chart.js";
import { h, patch } from "../dom.js";
import * as format from "../format.js";
import { card } from "../widgets.js";

/** @param {AbortSignal} signal */
export function hitCurve(signal) {
  const legend = h("div", { class: "legend" });
  const idle = h("p", { class: "idle" });
  const canvas = h("div", { class: "plot", role: "img" }, idle);
  const element = card("Hit ratio by memory", legend, canvas);
  const { color, axis } = styles(element);
  let budget = 0;

  // The horizontal axis counts doublings of the present budget.
  const size = (/** @type {number} */ doublings) =>
    doublings === 0 ? `${format.bytes(budget)} (now)` : format.bytes(budget * 2 ** doublings);
  const plot = new uPlot(
    {
      width: 400,
      height: HEIGHT,
      padding: [10, 34, 0, 0],
      legend: { show: false },
      cursor: { show: false },
      scales: { x: { time: false, range: () => [-2, 2] }, y: { range: () => [0, 1] } },
      axes: [
        { ...axis, size: 26, splits: () => [-2, -1, 0, 1, 2], values: (_, ticks) => ticks.map(size) },
        { ...axis, size: 62, space: 28, incrs: [0.25], values: (_, ticks) => ticks.map(format.percent) },
      ],
      series: [
        {},
        { stroke: color("blue"), fill: color("blue", 10), width: 1.5, points: { show: true, fill: color("blue") } },
      ],
    },
    [[], []],
    canvas,
  );
  fit(plot, canvas, signal);

  /** @param {Overview} overview */
  function draw({ hit_curve: curve, budget_bytes: budgetBytes }) {
    const points = curve?.points ?? [];
    budget = budgetBytes;
    const labels = new Map([
      [50, "Half"],
      [100, "Now"],
      [200, "Twice"],
    ]);
    const named = points.filter((point) => labels.has(point.memory_percent));
    patch(
      legend,
      named.map((point) =>
        h("span", {}, labels.get(point.memory_percent), h("b", {}, format.percent(point.hit_ratio))),
      ),
    );
    idle.hidden = points.length > 0;
    idle.textContent = curve ? "Too few samples for an estimate" : "No recent reads of shards that evict";
    canvas.setAttribute("aria-label", `Chart: ${curve?.message ?? idle.textContent}`);
    const doublings = points.map((point) => Math.log2(point.memory_percent / 100));
    plot.setData([doublings, points.map((point) => point.hit_ratio)]);
    // The scales are fixed, so new data alone would not renew the labels of the budget.
    plot.redraw(false, true);
  }

  return { element, draw };
}
