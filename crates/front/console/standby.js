// The cluster's role as a primary or a standby, and the findings that follow from it.

import { formatNumber } from './parts.js';

export const STANDBY = 'SELECT * FROM atoll.standby';

/** Seconds that a standby may be behind, in addition to its delay. An idle primary archives every ten seconds. */
const MAX_LAG_SECONDS = 60;

const link = ['backups', 'View backups'];
const seconds = (count) => `${formatNumber(Math.round(count))} s`;

/** @type {(standby: object[]) => boolean} */
export const isStandby = (standby) => standby.some(({ state }) => state !== 'primary');

/**
 * Reports a standby that does not keep up, and a primary that has been replaced.
 * @param {{ standby: object[] }} views
 */
export function* standbyFindings({ standby }) {
  for (const { state, problem, lag_seconds: lag, delay_seconds: delay } of standby) {
    if (state === 'fenced') {
      const message = 'It rejects writes. Send clients to the new primary, and let this cluster follow it.';
      yield { level: 'bad', title: 'Another cluster has been promoted in place of this one', message, link };
    } else if (problem) {
      yield { level: 'bad', title: 'The standby cannot follow its primary', message: problem, link };
    } else if (lag > delay + MAX_LAG_SECONDS) {
      const message = 'Check that the primary runs and archives its change log.';
      yield { level: 'warn', title: `The standby is ${seconds(lag)} behind its primary`, message, link };
    }
  }
}

/**
 * Describes a cluster that is not a primary. This is not a fault, so it is shown separately.
 * @param {object[]} standby
 */
export function describeStandby([row]) {
  const title = {
    copying: 'This standby is making its first copy',
    following: 'This cluster is a read-only standby',
    promoting: 'This standby is being promoted',
    demoting: 'This cluster is handing over to its standby',
  }[row?.state];
  if (!title) return null;
  const time = (value) => new Date(value).toLocaleString();
  const facts = [
    row.applied_until ? `It has the commits until ${time(row.applied_until)}, ${seconds(row.lag_seconds)} ago.`
      : 'It rejects writes.',
    row.delay_seconds > 0 && `It is delayed by ${seconds(row.delay_seconds)} on purpose.`,
    row.leaderless_as_of && `Its leaderless tables are from ${time(row.leaderless_as_of)}.`,
  ];
  return { level: 'quiet', title, message: facts.filter(Boolean).join(' ') };
}
