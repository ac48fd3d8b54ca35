// Plots. Every axis of values has zero on it, and a value that is not known is a gap.

import { html, useState } from './vendor/preact.js';
import { figure } from './parts.js';

/** Values over time: `points` are [milliseconds, value], ascending. It tells the last value, or the one under the pointer. */
export function Line({ title, unit, points }) {
  const [pointed, setPointed] = useState(null);
  const values = points.map(([, value]) => value ?? 0);
  const [low, high] = [Math.min(0, ...values), Math.max(0, ...values)];
  const [first, last] = [points[0]?.[0], points.at(-1)?.[0]];
  const x = (time) => (last > first ? (100 * (time - first)) / (last - first) : 100);
  const y = (value) => 100 - (95 * (value - low)) / (high - low || 1);
  const path = points.map(([time, value], at) => (value === null ? '' : `${points[at - 1]?.[1] == null ? 'M' : 'L'}${x(time)} ${y(value)}h0`));
  const point = (event) => setPointed(points.find(([time]) => x(time) >= (100 * event.offsetX) / event.currentTarget.clientWidth));
  const when = (time) => time !== undefined && new Date(time)[Date.now() - first > 9e7 ? 'toLocaleDateString' : 'toLocaleTimeString']();
  const value = (pointed ?? points.at(-1))?.[1];
  return html`
    <figure>
      <figcaption class="quiet">${title} ${pointed && `at ${when(pointed[0])}`}<strong>${figure(value)} ${value != null && unit}</strong></figcaption>
      <svg viewBox="0 0 100 100" preserveAspectRatio="none" role="img" aria-label="${title}: at most ${figure(high)}"
        onPointerMove=${point} onPointerLeave=${() => setPointed(null)}><path d=${path.join('')} /></svg>
      <small class="axis"><span>${when(first)}</span><span>at most ${figure(high)}</span><span>${when(last)}</span></small>
    </figure>`;
}

/** Values by name: `points` are [name, value]. */
export function Bars({ points }) {
  const values = points.map(([, value]) => value ?? 0);
  const low = Math.min(0, ...values);
  const percent = (length) => `${(100 * length) / (Math.max(0, ...values) - low || 1)}%`;
  return html`
    <div class="scroll"><table class="bars"><tbody>${points.map(([label, value]) => html`
      <tr>
        <td>${label}</td><td class="number">${figure(value)}</td>
        <td><div class="length" style=${{ width: percent(Math.abs(value)), marginLeft: percent(Math.min(0, value) - low) }}></div></td>
      </tr>`)}
    </tbody></table></div>`;
}
