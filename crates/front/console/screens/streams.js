// The Streams screen: consumers, their lag and dead-lettered events, and topics.

import { html, useState } from '../vendor/preact.js';
import { History, LAG } from '../history.js';
import { Action, Listing, formatEstimate, size } from '../parts.js';
import { name, refresh, useQuery } from '../server.js';

const TOPICS =
  'SELECT name, broker, events, bytes, retention_seconds / 3600.0 AS retention_hours FROM atoll.topics ORDER BY name';
const CONSUMERS = 'SELECT name, topic, waiting, lag_seconds, rejected, last_error FROM atoll.consumers ORDER BY name';
const FEEDS = 'SELECT name, tables, topic, state, events, lag_seconds, last_error FROM atoll.changefeeds ORDER BY name';

/** @param {{ name: string, state: string }} feed */
function pauseOrResume(feed) {
  const verb = feed.state === 'paused' ? 'Resume' : 'Pause';
  return html`<${Action} title=${verb} sql="ALTER CHANGEFEED ${name(feed.name)} ${verb.toUpperCase()}" />`;
}

/** Shows a topic's latest events. The query is not polled, because on a broker it reads the whole topic. */
function Events({ topic }) {
  const sql = `SELECT * FROM public.${name(topic)} ORDER BY event_id DESC LIMIT 20`;
  const events = useQuery(sql, { period: 0, exact: true });
  return html`<${Listing} title="Latest events of ${topic}" of=${events} exact empty="No events." tools=${html`
    <button onClick=${refresh}>Refresh</button>`} />`;
}

/** Decodes the first 1,000 bytes of a hex-encoded bytea as UTF-8. */
const decoded = (hex) =>
  new TextDecoder().decode(Uint8Array.from(hex.slice(2, 2002).match(/../g) ?? [], (byte) => parseInt(byte, 16)));

function Rejected({ consumer, isAtBroker }) {
  const table = `atoll.${name(`rejected_${consumer.name}`)}`;
  const rows = isAtBroker ? `reason, partition, record_offset, value FROM ${table} r`
    : `r.reason, e.* FROM ${table} r JOIN public.${name(consumer.topic)} e ON e.event_id = r.event_id`;
  const rejected = useQuery(`SELECT ${rows} ORDER BY r.rejected_at DESC LIMIT 20`, { period: 10000, exact: true });
  const tools = html`<${Action} title="Retry" sql="ALTER CONSUMER ${name(consumer.name)} RETRY" />`;
  return html`
    <${Listing} title="Dead-lettered events of ${consumer.name}" of=${rejected} exact tools=${tools}
      cells=${isAtBroker ? { value: (row) => decoded(row.value) } : {}} />`;
}

/** @param {{ cluster: import('../cluster.js').Cluster }} props */
export default function Streams({ cluster }) {
  const [topics, consumers, feeds] = [TOPICS, CONSUMERS, FEEDS].map((sql) => useQuery(sql));
  const [topic, setTopic] = useState();
  const isAtBroker = (consumer) => topics.data.some((one) => one.name === consumer.topic && one.broker);
  return html`
    <${Listing} title="Consumers" of=${consumers} empty="No consumers. Use CREATE CONSUMER to add one." />
    ${topics.data && consumers.data?.filter((one) => one.rejected).map((one) => html`
      <${Rejected} key=${one.name} consumer=${one} isAtBroker=${isAtBroker(one)} />`)}
    <${History} title="Age of the oldest pending event" cluster=${cluster} plots=${[LAG]} />
    <${Listing} title="Changefeeds" of=${feeds} action=${pauseOrResume}
      empty="No changefeeds. Use CREATE CHANGEFEED to add one." />
    <${Listing} title="Topics" of=${topics} empty="No topics. Use CREATE TOPIC to add one."
      cells=${{ events: (row) => formatEstimate(row.events), bytes: (row) => formatEstimate(row.bytes, size) }}
      action=${(row) => html`<button onClick=${() => setTopic(row.name)}>Latest events</button>`} />
    ${topic && html`<${Events} topic=${topic} />`}`;
}
