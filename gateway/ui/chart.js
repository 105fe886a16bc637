// Time series. The legend shows the newest values, or those under the pointer.

import { html, useLayoutEffect, useRef, useState } from './html.js';
import uPlot from './vendor/uplot.js';
import { empty } from './components.js';
import { count, dateTime } from './format.js';

/** @import { Hour, Point } from './types.js' */
/**
 * @typedef {object} Series
 * @property {string} label
 * @property {'info' | 'bad' | 'warn' | 'good' | 'muted'} color A variable of style.css.
 * @property {(number | null)[]} values
 * @property {'area' | 'dashed'} [style]
 */
/** @typedef {(value: number | null | undefined) => string} Format */

const HEIGHT = 190;
const SPAN_SECONDS_MIN = 60;
const LEAD_SECONDS = 10;
const darkMode = matchMedia('(prefers-color-scheme: dark)');

/** @param {string} name */
function color(name) {
  return getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();
}

/** @param {uPlot} _plot @param {number[]} ticks @param {number} _axis @param {number} _space @param {number} step */
function timeLabels(_plot, ticks, _axis, _space, step) {
  /** @type {Intl.DateTimeFormatOptions} */
  const time = { hour: '2-digit', minute: '2-digit', second: step < 60 ? '2-digit' : undefined, hourCycle: 'h23' };
  const format = new Intl.DateTimeFormat([], step >= 86_400 ? { month: 'short', day: 'numeric' } : time);
  return ticks.map((tick) => format.format(tick * 1000));
}

/** @param {uPlot} plot @param {number} series */
function isolatedPoints(plot, series) {
  const values = plot.data[series] ?? [];
  return [...values.keys()].filter((i) => values[i] != null && values[i - 1] == null && values[i + 1] == null);
}

/**
 * @param {Series[]} series
 * @param {Format} format
 * @param {(index: number | null) => void} onHover
 * @returns {Omit<uPlot.Options, 'width'>}
 */
function options(series, format, onHover) {
  const font = `11px ${getComputedStyle(document.body).fontFamily}`;
  const axis = { stroke: () => color('muted'), font, ticks: { show: false } };
  return {
    height: HEIGHT,
    padding: [10, 24, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false, y: false } },
    hooks: { setCursor: [(plot) => onHover(plot.cursor.idx ?? null)] },
    scales: {
      x: { range: (_plot, min, max) => [Math.min(min, max - SPAN_SECONDS_MIN), max] },
      y: { range: (_plot, _min, max) => [0, max > 0 ? max * 1.1 : 1] },
    },
    axes: [
      { ...axis, size: 28, space: 80, grid: { show: false }, values: timeLabels },
      {
        ...axis,
        size: 56,
        grid: { stroke: () => color('line'), width: 1 },
        values: (_plot, ticks) => ticks.map(format),
      },
    ],
    series: [
      {},
      // Reversed, so that the first series is drawn on top.
      ...series.toReversed().map((it) => ({
        stroke: () => color(it.color),
        fill: it.style === 'area' ? () => `${color(it.color)}24` : undefined,
        dash: it.style === 'dashed' ? [5, 5] : undefined,
        width: 1.75,
        // A value between two gaps has no line.
        points: { show: false, size: 4, fill: () => color(it.color), filter: isolatedPoints },
      })),
    ],
  };
}

/** @param {{ times: number[], series: Series[], format: Format }} props The series' labels and styles must not change. */
export function Chart({ times, series, format }) {
  const element = useRef(/** @type {HTMLElement | null} */ (null));
  const plot = useRef(/** @type {uPlot | null} */ (null));
  const [hovered, setHovered] = useState(/** @type {number | null} */ (null));
  useLayoutEffect(() => {
    const parent = /** @type {HTMLElement} */ (element.current);
    const created = new uPlot({ ...options(series, format, setHovered), width: parent.clientWidth }, undefined, parent);
    const resize = new ResizeObserver(() => created.setSize({ width: parent.clientWidth, height: HEIGHT }));
    const redraw = () => created.redraw(false);
    resize.observe(parent);
    darkMode.addEventListener('change', redraw);
    plot.current = created;
    return () => {
      resize.disconnect();
      darkMode.removeEventListener('change', redraw);
      created.destroy();
    };
  }, []);
  useLayoutEffect(() => plot.current?.setData([times, ...series.toReversed().map((it) => it.values)]), [times, series]);
  const index = hovered ?? times.length - 1;
  return html`
    <div class="plot" ref=${element} aria-hidden="true" />
    <ul class="legend">
      ${series.map((it) => html`<li data-series=${it.label}>
        <span class="swatch ${it.color} ${it.style}" />${it.label} <b>${format(it.values[index])}</b>
      </li>`)}
      ${hovered !== null && html`<li class="muted">${dateTime(times[index] ?? 0)}</li>`}
    </ul>`;
}

/** Leaves out the idle time before the first request, down to the shortest span. @param {Point[]} points */
export function sinceFirstRequest(points) {
  const end = points.at(-1)?.time ?? 0;
  const first = points.find((it) => it.ratePerSecond > 0)?.time ?? end;
  const start = Math.min(first - LEAD_SECONDS, end - SPAN_SECONDS_MIN);
  return points.filter((it) => it.time >= start);
}

/** @param {Point[]} recent @param {number} [baseline] */
export function requestChart(recent, baseline) {
  if (recent.length === 0) return empty('Time series are kept only for the heaviest clients.');
  const points = sinceFirstRequest(recent);
  const admitted = points.map((it) => Math.max(it.ratePerSecond - it.rejectedPerSecond, 0));
  /** @type {Series[]} */
  const series = [
    { label: 'Admitted', color: 'info', style: 'area', values: admitted },
    { label: 'Rejected', color: 'bad', style: 'area', values: points.map((it) => it.rejectedPerSecond) },
    { label: 'Errors', color: 'warn', values: points.map((it) => it.errorsPerSecond) },
  ];
  if (baseline !== undefined) {
    series.push({ label: 'Baseline', color: 'muted', style: 'dashed', values: points.map(() => baseline) });
  }
  return html`<${Chart} key=${series.length} times=${points.map((it) => it.time)} series=${series} format=${count} />`;
}

/** @param {Hour[]} history */
export function historyChart(history) {
  if (history.length < 2) return empty('The history has one point per hour. It appears in the second hour.');
  /** @type {Series[]} */
  const series = [
    { label: 'Mean', color: 'info', style: 'area', values: history.map((it) => it.load) },
    { label: 'Peak', color: 'warn', values: history.map((it) => it.peakLoad) },
    { label: 'Baseline', color: 'muted', style: 'dashed', values: history.map((it) => it.baselineLoad) },
  ];
  return html`<${Chart} times=${history.map((it) => it.time)} series=${series} format=${count} />`;
}
