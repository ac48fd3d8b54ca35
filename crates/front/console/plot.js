// Charts. The value axis always includes zero, and a missing value is drawn as a gap.

import { html, useState } from './vendor/preact.js';
import { formatNumber } from './parts.js';

/**
 * A time series chart. `points` are [milliseconds, value] in ascending order. The caption shows the value under the
 * pointer, or else the last one.
 */
export function Line({ title, unit, points }) {
  const [hovered, setHovered] = useState(null);
  const values = points.map(([, value]) => value ?? 0);
  const [low, high] = [Math.min(0, ...values), Math.max(0, ...values)];
  const [first, last] = [points[0]?.[0], points.at(-1)?.[0]];
  const x = (time) => (last > first ? (100 * (time - first)) / (last - first) : 100);
  const y = (value) => 100 - (95 * (value - low)) / (high - low || 1);
  const path = points.map(([time, value], at) => (value === null ? '' : `${points[at - 1]?.[1] == null ? 'M' : 'L'}${x(time)} ${y(value)}h0`));
  const point = (event) => setHovered(points.find(([time]) => x(time) >= (100 * event.offsetX) / event.currentTarget.clientWidth));
  const formatTime = (time) => time !== undefined && new Date(time)[Date.now() - first > 9e7 ? 'toLocaleDateString' : 'toLocaleTimeString']();
  const value = (hovered ?? points.at(-1))?.[1];
  return html`
    <figure>
      <figcaption class="quiet">${title} ${hovered && `at ${formatTime(hovered[0])}`}<strong>${formatNumber(value)} ${value != null && unit}</strong></figcaption>
      <svg viewBox="0 0 100 100" preserveAspectRatio="none" role="img" aria-label="${title}: max ${formatNumber(high)}"
        onPointerMove=${point} onPointerLeave=${() => setHovered(null)}><path d=${path.join('')} /></svg>
      <small class="axis"><span>${formatTime(first)}</span><span>max ${formatNumber(high)}</span><span>${formatTime(last)}</span></small>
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
        <td><div class="length" style=${{ width: percent(Math.abs(value)), marginLeft: percent(Math.min(0, value) - low) }}></div></td>
      </tr>`)}
    </tbody></table></div>`;
}
