// Do events arrive, and how late?

import { html, useState } from '../vendor/preact.js';
import { Action, Listing, size } from '../parts.js';
import { name, refresh, useQuery } from '../server.js';
import { History } from './now.js';

const TOPICS = 'SELECT name, broker, events, bytes, retention_seconds / 3600.0 AS kept_for_hours FROM atoll.topics ORDER BY name';
const CONSUMERS = 'SELECT name, topic, waiting, lag_seconds, rejected, last_error FROM atoll.consumers ORDER BY name';

/** Not asked periodically: at a broker, the whole topic is read for it. */
function Events({ topic }) {
  const events = useQuery(`SELECT * FROM ${name(topic)} ORDER BY event_id DESC LIMIT 20`, { period: 0, exact: true });
  return html`<${Listing} title="Last events of ${topic}" of=${events} exact empty="None has come." tools=${html`<button onClick=${refresh}>Ask again</button>`} />`;
}

/** The text of a bytea. */
const decoded = (hex) => new TextDecoder().decode(Uint8Array.from(hex.slice(2, 2002).match(/../g) ?? [], (byte) => parseInt(byte, 16)));

function Rejected({ consumer, isAtBroker }) {
  const table = `atoll.${name(`rejected_${consumer.name}`)}`;
  const rows = isAtBroker ? `reason, partition, record_offset, value FROM ${table} r` : `r.reason, e.* FROM ${table} r JOIN ${name(consumer.topic)} e ON e.event_id = r.event_id`;
  const rejected = useQuery(`SELECT ${rows} ORDER BY r.rejected_at DESC LIMIT 20`, { period: 10000, exact: true });
  const tools = html`<${Action} title="Send again" sql="ALTER CONSUMER ${name(consumer.name)} RETRY" />`;
  return html`<${Listing} title="Set aside by ${consumer.name}" of=${rejected} exact tools=${tools} cells=${isAtBroker ? { value: (row) => decoded(row.value) } : {}} />`;
}

export default function Streams() {
  const [topics, consumers] = [TOPICS, CONSUMERS].map((sql) => useQuery(sql));
  const [topic, choose] = useState();
  const isAtBroker = (consumer) => topics.data.some((one) => one.name === consumer.topic && one.broker);
  return html`
    <${Listing} title="Consumers" of=${consumers} empty="There are none. CREATE CONSUMER makes one." />
    ${topics.data && consumers.data?.filter((one) => one.rejected).map((one) => html`<${Rejected} key=${one.name} consumer=${one} isAtBroker=${isAtBroker(one)} />`)}
    <${History} title="Lag, while this node runs the consumers" plots=${[['The oldest event has waited', 's', 'lag_seconds']]} />
    <${Listing} title="Topics" of=${topics} empty="There are none. CREATE TOPIC makes one." cells=${{ bytes: (row) => size(row.bytes) }}
      action=${(row) => html`<button onClick=${() => choose(row.name)}>Last events</button>`} />
    ${topic && html`<${Events} topic=${topic} />`}`;
}
