// Time series. The legend shows the newest values, or those under the pointer.

import { html, useLayoutEffect, useRef, useState } from './vendor/htm-preact.js';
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

/**
 * @param {Series[]} series
 * @param {Format} format
 * @param {(index: number | null) => void} onHover
 * @returns {Omit<uPlot.Options, 'width'>}
 */
function options(series, format, onHover) {
  const axis = { stroke: () => color('muted'), font: '11px system-ui, sans-serif', ticks: { show: false } };
  return {
    height: HEIGHT,
    padding: [10, 24, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false, y: false } },
    hooks: { setCursor: [(plot) => onHover(plot.cursor.idx ?? null)] },
    scales: { y: { range: (_plot, _min, max) => [0, max > 0 ? max * 1.1 : 1] } },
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
      ...series.map((it) => ({
        stroke: () => color(it.color),
        fill: it.style === 'area' ? () => `${color(it.color)}24` : undefined,
        dash: it.style === 'dashed' ? [5, 5] : undefined,
        width: 1.75,
        points: { show: false },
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
  useLayoutEffect(() => plot.current?.setData([times, ...series.map((it) => it.values)]), [times, series]);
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

/** @param {Point[]} points @param {Series[]} [more] */
export function requestChart(points, more = []) {
  if (points.length === 0) return empty('Time series are kept only for the heaviest clients.');
  const admitted = points.map((it) => Math.max(it.ratePerSecond - it.rejectedPerSecond, 0));
  /** @type {Series[]} */
  const series = [
    { label: 'Errors', color: 'warn', values: points.map((it) => it.errorsPerSecond) },
    { label: 'Rejected', color: 'bad', style: 'area', values: points.map((it) => it.rejectedPerSecond) },
    { label: 'Admitted', color: 'info', style: 'area', values: admitted },
    ...more,
  ];
  return html`<${Chart} times=${points.map((it) => it.time)} series=${series} format=${count} />`;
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
