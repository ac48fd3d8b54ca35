// Charts. A linear value axis always includes zero, and a missing value is drawn as a gap.

import { html, useState } from './vendor/preact.js';
import { formatNumber } from './parts.js';

/** @typedef {{ name?: string, points: [number, number | null][] }} Series Milliseconds and values, in time order. */

/** Number of colors in the style sheet. */
const COLORS = 6;
const DAY_MS = 86400e3;
/** The ratio of the highest value to the lowest from which a linear axis would flatten the lower ones. */
const MIN_LOGARITHMIC_RATIO = 50;

/** @type {(low: number, high: number) => number[]} Returns round values that enclose a range. */
function valueTicks(low, high) {
  const rough = (high - low || 1) / 4;
  const step = [1, 2, 5, 10].map((n) => n * 10 ** Math.floor(Math.log10(rough))).find((n) => n >= rough);
  const [first, last] = [Math.floor(low / step), Math.ceil((high > low ? high : 1) / step)];
  return Array.from({ length: last - first + 1 }, (_, index) => (first + index) * step);
}

/** @type {(values: number[]) => number[]} Returns the evenly spaced powers of ten that enclose positive values. */
function logarithmicTicks(values) {
  const low = Math.floor(Math.log10(Math.min(...values)));
  const decades = Math.ceil(Math.log10(Math.max(...values))) - low;
  const step = Math.ceil(decades / 4);
  return Array.from({ length: Math.ceil(decades / step) + 1 }, (_, index) => 10 ** (low + index * step));
}

/** @type {(values: number[], allowsLogarithm: boolean) => { ticks: number[], scale: (value: number) => number }} */
function valueAxis(values, allowsLogarithm) {
  const positive = values.filter((value) => value > 0);
  if (!allowsLogarithm || Math.max(0, ...positive) < MIN_LOGARITHMIC_RATIO * Math.min(...positive)) {
    return { ticks: valueTicks(Math.min(0, ...values), Math.max(0, ...values)), scale: (value) => value };
  }
  const ticks = logarithmicTicks(positive);
  return { ticks, scale: (value) => Math.log10(Math.max(value, ticks[0])) };
}

/** @type {(time: number, first: number, last: number) => string} Formats a time to suit the range of an axis. */
function formatTime(time, first, last) {
  if (last - first > 2 * DAY_MS) return new Date(time).toLocaleDateString();
  const dateStyle = Math.abs(Date.now() - last) > DAY_MS ? 'short' : undefined;
  return new Date(time).toLocaleString([], { dateStyle, timeStyle: last - first < 6e5 ? 'medium' : 'short' });
}

/**
 * A chart of series that have the same times. It shows the values under the pointer, or else the last ones.
 * @param {{ title: string, series: Series[], format?: (value: number) => string, allowsLogarithm?: boolean,
 *   onPick?: Function }} props `onPick` receives the time that the user clicks.
 */
export function Line({ title, series, format = formatNumber, allowsLogarithm = false, onPick }) {
  const [hovered, setHovered] = useState(null);
  const times = series[0]?.points.map(([time]) => time) ?? [];
  if (!times.length) return html`<p class="quiet">${title}: no data yet.</p>`;
  const values = series.flatMap(({ points }) => points.map(([, value]) => value ?? 0));
  const { ticks, scale } = valueAxis(values, allowsLogarithm);
  const [first, last] = [times[0], times.at(-1)];
  const x = (time) => (last > first ? (100 * (time - first)) / (last - first) : 100);
  const y = (value) => (100 * (scale(ticks.at(-1)) - scale(value))) / (scale(ticks.at(-1)) - scale(ticks[0]));
  const segment = ([time, value], at, all) =>
    (value === null ? '' : `${all[at - 1]?.[1] == null ? 'M' : 'L'}${x(time)} ${y(value)}h0`);
  const dot = ([time, value], at, all) =>
    (value !== null && all[at - 1]?.[1] == null && all[at + 1]?.[1] == null ? `M${x(time)} ${y(value)}h0` : '');
  const hover = ({ offsetX, currentTarget }) =>
    setHovered(times.findIndex((time) => x(time) >= (100 * offsetX) / currentTarget.clientWidth));
  const shown = ({ points }) => (points.at(hovered ?? -1)?.[1] == null ? '–' : format(points.at(hovered ?? -1)[1]));
  const cursor = hovered === null ? undefined : times.at(hovered);
  return html`
    <figure aria-label=${title}>
      <figcaption>
        ${title} <span class="quiet">${cursor !== undefined && `at ${formatTime(cursor, first, last)}`}</span>
        <div class="row">${series.map((one, at) => html`
          <span class="series-${at % COLORS}">${one.name} <strong>${shown(one)}</strong></span>`)}
        </div>
      </figcaption>
      <small class="value-axis">${ticks.map((tick) => html`<span>${format(tick)}</span>`)}</small>
      <svg viewBox="0 0 100 100" preserveAspectRatio="none" role="img" aria-label="max ${format(Math.max(...values))}"
        onPointerMove=${hover} onPointerLeave=${() => setHovered(null)}
        class=${onPick ? 'pickable' : ''} onClick=${() => onPick?.(cursor ?? last)}>
        <path class="grid" d=${`M0 0v100M50 0v100M100 0v100${ticks.map((tick) => `M0 ${y(tick)}h100`).join('')}`} />
        ${cursor !== undefined && html`<path class="grid quiet" d="M${x(cursor)} 0v100" />`}
        ${series.map(({ points }, at) => html`
          <path class="series-${at % COLORS}" d=${points.map(segment).join('')} />
          <path class="dots series-${at % COLORS}" d=${points.map(dot).join('')} />`)}
      </svg>
      <small class="time-axis">
        ${[first, (first + last) / 2, last].map((time) => html`<span>${formatTime(time, first, last)}</span>`)}
      </small>
    </figure>`;
}

/** A bar chart. `points` are [name, value]. */
export function Bars({ points }) {
  const values = points.map(([, value]) => value ?? 0);
  const low = Math.min(0, ...values);
  const percent = (length) => `${(100 * length) / (Math.max(0, ...values) - low || 1)}%`;
  return html`
    <div class="scroll"><table class="bars"><tbody>${points.map(([label, value]) => html`
      <tr>
        <td>${label}</td><td class="number">${formatNumber(value)}</td>
        <td><div class="length"
          style=${{ width: percent(Math.abs(value)), marginLeft: percent(Math.min(0, value) - low) }}></div></td>
      </tr>`)}
    </tbody></table></div>`;
}
