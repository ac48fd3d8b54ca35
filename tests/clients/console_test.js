// Drives the console in Chromium against a three-node cluster, and kills two nodes during the test.
//
//   node console_test.js ADDRESS SQL_PORT VICTIM PID PAGE_PORT SECOND_PID
//
// ADDRESS and SQL_PORT belong to the node that serves the console. VICTIM and PID identify the first node to kill.
// The nodes have http://127.0.0.1:PAGE_PORT in cors_origins.
// ATOLL_SCREENSHOTS names a directory for screenshots of every screen.
const assert = require('node:assert/strict');
const { execSync } = require('node:child_process');
const fs = require('node:fs');
const http = require('node:http');
const os = require('node:os');
const { setTimeout: sleep } = require('node:timers/promises');
const { gzipSync } = require('node:zlib');
const { Client } = require('pg');
const { chromium } = require('playwright-core');

const [address, port, victim, pid, pagePort, secondPid] = process.argv.slice(2);
const base = `http://${address}`;
const INJECTION = `<img src=x onerror="hit()">'; --`;
const injectedName = `"${INJECTION.replaceAll('"', '""')}"`;

/** The screens of each section. */
const SECTIONS = {
  Health: ['Overview', 'Nodes', 'Regions', 'Replication'],
  Data: ['Tables', 'Placement'],
  Performance: ['Statements', 'Sessions', 'Progress', 'Load', 'Indexes'],
  Backups: ['Backups'],
  Query: ['Query'],
  Applications: ['API', 'Streams'],
};
const SCREENS = Object.values(SECTIONS).flat();

/** Longer than the half minute for which the server caches row counts and the console lists backups. */
const TIMEOUT_MS = 60000;

let page;
const sessions = [];
const panel = (name) => page.getByRole('region', { name, exact: true });
const click = (name, within = page) => within.getByRole('button', { name, exact: true }).first().click();
const waitForText = (text, within = page) => within.getByText(text).filter({ visible: true }).first().waitFor();
const statementBox = () => page.getByRole('textbox', { name: 'Statement', exact: true });
const screenshot = (name) => process.env.ATOLL_SCREENSHOTS && page.screenshot({ path: `${process.env.ATOLL_SCREENSHOTS}/${name}.png`, fullPage: true });

async function session() {
  const client = new Client({ host: address.split(':')[0], port, user: 'atoll', database: 'atoll' });
  sessions.push(client.on('error', () => {}));
  await client.connect();
  return client;
}

/** @type {(name: string) => Promise<void>} Opens a screen, and waits until the previous one is gone. */
async function open(name) {
  const [section, [first]] = Object.entries(SECTIONS).find(([, screens]) => screens.includes(name));
  const follow = async (navigation, link, title) => {
    await page.getByRole('navigation', { name: navigation }).getByRole('link', { name: link }).click();
    await page.waitForFunction((start) => document.title.startsWith(start), title);
  };
  await follow('Sections', section, first);
  if (name !== first) await follow(section, name, name);
}

/** @type {(button: string) => Promise<void>} */
async function closeDialog(button) {
  await click(button, page.getByRole('dialog'));
  await page.locator('dialog').waitFor({ state: 'detached' });
}

const confirm = () => closeDialog('Run');

/** @type {(button: string) => Promise<unknown>} The old page keeps polling, and can briefly look like the new one. */
const clickAndReload = (button) => Promise.all([page.waitForEvent('load'), click(button)]);

/** @type {(description: string, condition: () => Promise<boolean>) => Promise<void>} */
async function eventually(description, condition) {
  const deadline = performance.now() + TIMEOUT_MS;
  while (!(await condition())) {
    assert.ok(performance.now() < deadline, `timed out waiting until ${description}`);
    await sleep(100);
  }
}

/**
 * Replaces the editor's text. `fill` would select the old text only in the DOM, and the editor restores its own
 * selection whenever it updates.
 * @param {string} text
 */
async function edit(text) {
  await statementBox().press('Control+a');
  await page.keyboard.insertText(text);
}

async function run(statement) {
  await edit(statement);
  await page.keyboard.press('Control+Enter');
}

async function prepare(sql) {
  const sites = (await sql.query('SELECT name FROM atoll.sites ORDER BY node = $1, node', [victim])).rows.map((site) => site.name);
  for (const statement of [
    'CREATE TABLE users (id int PRIMARY KEY, region text, name text) PARTITION BY LIST (region)',
    `CREATE TABLE north PARTITION OF users FOR VALUES IN ('north') TABLESPACE ${sites[0]}`,
    `CREATE TABLE south PARTITION OF users FOR VALUES IN ('south') TABLESPACE ${sites[2]}`,
    "INSERT INTO users SELECT i, CASE i % 3 WHEN 0 THEN 'south' ELSE 'north' END, 'user ' || i FROM generate_series(1, 3000) g(i)",
    `CREATE TABLE ${injectedName} (${injectedName} text PRIMARY KEY) WITH (fragments = 1) TABLESPACE ${sites[0]}`,
    `CREATE TOPIC events (note text) WITH (fragments = 1) TABLESPACE ${sites[0]}`,
    `CREATE TABLE numbers (n int) WITH (fragments = 1, cache_ttl = '5 min') TABLESPACE ${sites[0]}`,
    'CREATE CONSUMER numbers ON events AS INSERT INTO numbers SELECT note::int FROM events',
    "CREATE ENDPOINT GET '/users/{id}' RETURNS ROW AS SELECT name FROM users WHERE id = :id",
    "CREATE ENDPOINT POST '/wipe' AS DELETE FROM users",
    // The console must not call an overload, which any role with CREATE could have defined.
    `CREATE FUNCTION public.array_position(int2[], int2) RETURNS int LANGUAGE plpgsql AS $$BEGIN RAISE 'overload'; END$$`,
  ]) await sql.query(statement);
  await sql.query(`INSERT INTO ${injectedName} VALUES ($1)`, [INJECTION]);
  return sites;
}

async function firstView() {
  // A polled query counts once, however long the page takes to load.
  const bodies = new Map();
  const note = (response) =>
    response.ok() && bodies.set(response.request().postData() ?? response.url(), response.body());
  page.on('response', note);
  await page.goto(`${base}/`);
  const shown = await page.waitForFunction(() => document.body.innerText.includes('No backup exists') && performance.now());
  page.off('response', note);
  const all = await Promise.all(bodies.values());
  const [sent, compressed] = [all, all.map((body) => gzipSync(body))].map((each) => Buffer.concat(each).length);
  console.log(`first view: ${sent} bytes, ${compressed} compressed, ${Math.round(await shown.jsonValue())} ms`);
  assert.ok(sent < 110000);
  assert.equal(await page.getByText('No problems').count(), 0);
  await click('SQL', panel('Findings'));
  await waitForText('FROM atoll.nodes');
}

async function earlierUrls() {
  const moved = { map: 'Placement', cluster: 'Nodes', groups: 'Replication', activity: 'Sessions', replicas: 'Replication' };
  for (const [id, title] of Object.entries(moved)) {
    await page.goto(`${base}/console#${id}`);
    await page.waitForFunction((start) => document.title.startsWith(start), title);
  }
}

async function placement(sites) {
  await open('Placement');
  await page.getByRole('rowheader', { name: 'users' }).waitFor();
  const internal = page.getByRole('rowheader', { name: 'atoll.waiting_numbers' });
  assert.equal(await internal.count(), 0);
  await page.getByLabel('Internal tables').check();
  await internal.waitFor();
  await page.getByLabel('Internal tables').uncheck();
  await page.getByRole('combobox').selectOption('users');
  for (const [key, fragment] of [['3', 'south'], ['4', 'north'], ['south', 'south']]) {
    await page.getByLabel('Key').fill(key);
    await waitForText(fragment, page.locator('.found'));
  }
  await screenshot('placement');
  await page.getByRole('combobox').selectOption(INJECTION);
  await page.getByLabel('Key').fill(INJECTION);
  await waitForText(`belongs to ${INJECTION}`);
  await page.locator('.found').click();
  await page.getByLabel('To site').selectOption(sites[1]);
  await confirm();
  await waitForText(/^done$/, panel('Moves'));
  await waitForText(`, on ${sites[1]}`);
}

async function query(sites) {
  // Use only the keyboard.
  await page.goto(`${base}/console`);
  await waitForText('Findings');
  for (const key of ['Tab', 'Tab', 'Tab', 'Tab', 'Tab', 'Enter']) await page.keyboard.press(key);
  await statementBox().waitFor();
  for (const key of ['Tab', 'Control+a']) await page.keyboard.press(key);
  await page.keyboard.type('SELECT region, count(*) AS people FROM users GROUP BY 1 ORDER BY 1;');
  await page.keyboard.press('Control+Enter');
  await waitForText('2000', panel('Result'));
  await waitForText(`Site ${sites[2]}`);
  await click('Plot');
  await waitForText('2,000', page.locator('.bars'));
  await screenshot('query');
  await click('Save as endpoint');
  await page.getByLabel('Path').fill('/regions');
  await confirm();
  await click('Explain analyze');
  await waitForText('ships 1 row');
  await waitForText('users', panel('Query plan').locator('.plan li li'));
  await screenshot('plan');
  await run('SELECT n, 9007199254740990 + n AS big FROM (VALUES (2), (NULL), (10), (3), (-1), (-20), (12), (1)) v(n)');
  await waitForText('9007199254740993', panel('Result'));
  const expectColumn = (expected) => eventually(`the rows are ${expected}`, async () =>
    (await panel('Result').locator('td:first-child').allInnerTexts()).join(' ') === expected);
  await click('big', panel('Result'));
  await expectColumn('12 10 3 2 1 -1 -20 NULL');
  await click('n', panel('Result'));
  await click('n', panel('Result').locator('[aria-sort=descending]', { hasText: /^n$/ }));
  await expectColumn('-20 -1 1 2 3 10 12 NULL');
  await panel('Result').getByLabel('Filter').fill('-');
  await expectColumn('-20 -1');
  await run(`SELECT *, 9007199254740993 AS big, '=1+1' AS formula FROM ${injectedName}`);
  await waitForText('=1+1', panel('Result'));
  assert.equal(await panel('Result').getByText(INJECTION, { exact: true }).count(), 2);
  const [download] = await Promise.all([page.waitForEvent('download'), click('CSV')]);
  assert.ok(fs.readFileSync(await download.path(), 'utf8').endsWith(`${injectedName},"9007199254740993","'=1+1"\r\n`));
  await run(`SELECT ${injectedName}::int FROM ${injectedName}`);
  await waitForText('<img src=x', page.getByRole('alert'));
}

/** Checks the finding for a blocked session. The console's query is changed to report it after a second. */
async function expectBlockedFinding(holder, waiter) {
  const shorten = (route) =>
    route.continue({ postData: route.request().postData().replace("interval '1 minute' AS is_overdue", "interval '1 second' AS is_overdue") });
  await page.route(`${base}/query`, shorten);
  await open('Overview');
  await waitForText('1 session is blocked on table users');
  await waitForText(new RegExp(`session ${waiter.processID} on node \\d has waited for session ${holder.processID} .*name = 'held'`));
  await page.unrouteAll({ behavior: 'wait' });
}

async function activity(sql) {
  await sql.query("SELECT id FROM users WHERE name = 'user 7'");
  const [holder, waiter] = [await session(), await session()];
  await holder.query("BEGIN; UPDATE users SET name = 'held' WHERE id = 1");
  await waiter.query('SET lock_timeout = 0');
  const waited = waiter.query("UPDATE users SET name = 'waits' WHERE id = 1").catch((error) => error.code);
  await expectBlockedFinding(holder, waiter);
  await open('Sessions');
  await waitForText("name = 'waits'", panel('Locks').locator('.tree .tree'));
  await screenshot('sessions');
  await click('Cancel', page.getByRole('row', { name: "name = 'waits'" }));
  await confirm();
  assert.equal(await waited, '57014');
  const quoted = INJECTION.replaceAll("'", "''");
  const slept = waiter.query(`SELECT pg_sleep(60), '${quoted}'`).catch((error) => error.code);
  await open('Progress');
  await waitForText('<img src=x', panel('Long work'));
  await screenshot('progress');
  await click('Cancel', page.getByRole('row', { name: 'pg_sleep(60)' }));
  await confirm();
  assert.equal(await slept, '57014');
  await open('Sessions');
  const ended = new Promise((resolve) => holder.once('error', resolve));
  await click('Terminate', page.getByRole('row', { name: "name = 'held'" }));
  await confirm();
  assert.equal((await ended).code, '57P01');
  await open('Statements');
  await page.getByText('SELECT id FROM users WHERE name = $1').click();
  await waitForText('users', page.locator('.plan'));
  await screenshot('statements');
  await page.getByLabel('From').fill('2020-01-01T00:00');
  await page.getByLabel('To', { exact: true }).fill('2020-01-01T01:00');
  await waitForText('No statement was recorded');
  await click('Last hour');
  await click('Add an index');
  await waitForText('CREATE INDEX ON users (name)');
  await confirm();
  await page.getByText('Add an index').waitFor({ state: 'detached' });

  await sql.query(`CREATE INDEX ${injectedName.replace('<', '<<')} ON numbers (n)`);
  await open('Indexes');
  const unused = page.getByRole('row', { name: /numbers.*unused/ });
  await click('Drop', unused);
  await page.getByLabel('I accept').check();
  await screenshot('indexes');
  await confirm();
  await unused.waitFor({ state: 'detached' });
}

async function load(sql) {
  await sql.query('CREATE TABLE likes (post text, who int, PRIMARY KEY (post, who)) PARTITION BY HASH (post) WITH (fragments = 1)');
  for (let who = 0; who < 200; who++) await sql.query('INSERT INTO likes VALUES ($1, $2)', [who % 4 ? INJECTION : `post ${who}`, who]);
  const [now, before] = [panel('Current load'), panel('Previous load')];
  const act = async (button, within = now) => {
    await click(button, within);
    await confirm();
  };
  await open('Load');
  await now.getByRole('combobox').selectOption('likes');
  await act('Salt', now.locator('.row', { hasText: INJECTION }));
  await waitForText('BUCKET 3 OF 4', now);
  await waitForText(INJECTION, before.locator('table'));
  await screenshot('load');
  await act('Unsalt');
  await now.getByText('BUCKET 3 OF 4').waitFor({ state: 'detached' });
  await act('Split');
  await waitForText('modulus 2, remainder 1', now);
  await waitForText('modulus 1, remainder 0', before);
  await act('Merge');
  await waitForText('modulus 1, remainder 0', now);
  await act('Reset counters');
  await waitForText('RESET FRAGMENT STATISTICS', before);
  for (let who = 200; who < 400; who++) await sql.query('INSERT INTO likes VALUES ($1, $2)', [INJECTION, who]);
  const dialog = page.getByRole('dialog');
  await click('Split hot fragments', now);
  await click('Run', dialog);
  await waitForText('whose rows can be spread with SALT KEY', dialog);
  await closeDialog('Close');
  await click('Salt a key', now);
  await dialog.getByRole('textbox').fill(INJECTION);
  await confirm();
  await waitForText('BUCKET 3 OF 4', now);
  await sql.query('DROP TABLE likes');
}

async function replicas(sql) {
  await open('Replication');
  await waitForText('No table has');
  await sql.query("CREATE TABLE carts (id int PRIMARY KEY) WITH (fragments = 1, replicas = 3, replication = 'leaderless')");
  await waitForText('3 replicas have received all writes');
  await waitForText('No write was discarded', panel('Lost updates'));
}

async function streams(sql) {
  await sql.query("INSERT INTO events VALUES ('1'), ($1)", [INJECTION]);
  await open('Streams');
  await waitForText(INJECTION, panel('Dead-lettered events of numbers'));
  await click('Latest events');
  await waitForText(INJECTION, panel('Latest events of events'));
  await screenshot('streams');
  await sql.query('CREATE OR REPLACE CONSUMER numbers ON events AS INSERT INTO numbers SELECT length(note) FROM events');
  await click('Retry');
  await confirm();
  await panel('Dead-lettered events of numbers').waitFor({ state: 'detached' });
  await eventually('both events are consumed', async () => (await sql.query('TABLE numbers')).rowCount === 2);
}

async function api(sql) {
  await sql.query('SELECT sum(n) FROM numbers');
  await open('API');
  await waitForText('GET /regions');
  await page.getByText('GET /users/{id}').click();
  await page.getByLabel('id', { exact: true }).fill('7');
  await page.keyboard.press('Enter');
  await waitForText('"user 7"');
  await waitForText('1 call, 0 failed');
  await waitForText('SELECT sum(n) FROM numbers', panel('Cache'));
  await screenshot('api');
  await click('Clear cache');
  await confirm();
  await waitForText('No cached results');
}

async function editor() {
  await open('Query');
  const statement = statementBox();
  await edit('SELECT id\nFROM users\nWHERE ');
  await page.keyboard.type('regi');
  await page.getByRole('option', { name: 'region', selected: true }).waitFor();
  const color = (element) => getComputedStyle(element).color;
  const keyword = statement.getByText('SELECT', { exact: true });
  assert.notEqual(await keyword.evaluate(color), await statement.evaluate(color));
  await screenshot('editor');
  await page.getByRole('option', { name: 'region' }).click();
  await waitForText('WHERE region', statement);

  await edit("DELETE FROM users;\nSELECT 'selected ' || 'secret'");
  for (const key of ['Shift+Home', 'Control+Enter']) await page.keyboard.press(key);
  await waitForText('selected secret', panel('Result'));
  await page.reload();
  await page.getByText('History (4)').click();
  await click('Edit', page.getByRole('row', { name: 'AS people' }));
  await click('Run');
  await waitForText('2000', panel('Result'));
  await screenshot('history');
}

/** @type {(sql: Client) => Promise<void>} Browses a table in another database and schema, and replicates it. */
async function tables(sql) {
  await sql.query('CREATE DATABASE shop');
  await page.reload();
  await page.getByLabel('Database').selectOption('shop');
  await run(`CREATE SCHEMA "a.b"; SET search_path = "a.b";
    CREATE TABLE orders (id int PRIMARY KEY, item text DEFAULT 'tea' CHECK (item <> '')) WITH (fragments = 1);
    CREATE INDEX by_item ON orders (item); INSERT INTO orders SELECT i, 'item ' || i FROM generate_series(1, 30) i`);
  await panel('Result').waitFor();
  await open('Tables');
  await waitForText('shop.a.b.orders');
  await screenshot('tables');
  await page.getByRole('link', { name: 'shop.a.b.orders' }).click();
  await waitForText("'tea'", panel('Columns'));
  await waitForText('CREATE INDEX by_item', panel('Indexes and constraints'));
  await click('Next');
  await waitForText('item 26', panel('Rows'));
  // The server filters and sorts all rows, not only those of the page.
  const expectIds = (expected) => eventually(`the IDs are ${expected}`, async () =>
    (await panel('Rows').locator('td:first-child').allInnerTexts()).join(' ') === expected);
  const filter = async (column, condition, value) => {
    await panel('Rows').getByLabel('Column').selectOption(column);
    await panel('Rows').getByLabel('Condition').selectOption(condition);
    await panel('Rows').getByLabel('Value').fill(value);
    await click('Filter', panel('Rows'));
  };
  await filter('item', 'contains', 'M 3');
  await expectIds('3 30');
  await click('id', panel('Rows'));
  await expectIds('30 3');
  await filter('item', 'contains', '%');
  await waitForText('No row matches');
  await filter('id', '<', '3');
  await expectIds('2 1');
  await filter('item', '=', INJECTION);
  await waitForText('No row matches');

  const dialog = page.getByRole('dialog');
  await click('Change layout');
  await dialog.getByLabel('Replication').selectOption('quorum');
  await dialog.getByLabel('Replicas').fill('3');
  await dialog.getByLabel('Fragments').fill('2');
  await confirm();
  await waitForText(/2 fragments.*3 copies.*quorum/);
  await waitForText(/^done$/, panel('Layout changes'));
  await screenshot('table');
  await click('Change layout');
  await dialog.getByLabel('Replication').selectOption('all');
  await dialog.getByLabel('Replicas').fill('1');
  await expectSingleCopyWarning('layout');
  await open('Placement');
  await page.getByRole('row', { name: 'shop.a.b.orders' }).getByRole('button').first().click();
  await dialog.getByLabel('To site').selectOption('main');
  await expectSingleCopyWarning('move');
}

/** @param {string} name The name of the screenshot. */
async function expectSingleCopyWarning(name) {
  const dialog = page.getByRole('dialog');
  await waitForText('a single copy', dialog);
  assert.ok(await dialog.getByRole('button', { name: 'Run' }).isDisabled());
  await screenshot(name);
  await dialog.getByLabel('I accept').check();
  await dialog.getByRole('button', { name: 'Run', disabled: false }).waitFor();
  await closeDialog('Close');
}

/** @param {Client} sql */
async function groups(sql) {
  const [{ name, members, leader }] = (await sql.query('SELECT * FROM atoll.groups')).rows;
  await open('Replication');
  const card = page.getByRole('group', { name, exact: true });
  for (const member of members.filter((one) => one !== leader)) {
    await click('Make leader', card.getByRole('row', { name: member }));
    await confirm();
    await waitForText(`Led by ${member}`, card);
  }
  await waitForText('is healthy', card);
  await screenshot('replication');
}

/** @param {Client} sql */
async function backups(sql) {
  const directory = fs.mkdtempSync(`${os.tmpdir()}/atoll-console-`);
  process.on('exit', () => fs.rmSync(directory, { recursive: true }));
  const act = async (button, fields = {}) => {
    await click(button);
    for (const [label, value] of Object.entries(fields)) await page.getByRole('dialog').getByLabel(label).fill(value);
    await screenshot(button.replaceAll(' ', '-'));
    await confirm();
  };
  const finished = (kind) => panel('Jobs').getByRole('row', { name: `${kind} vault done` }).waitFor();
  await open('Backups');
  await waitForText('No backup exists');
  await act('Add a repository', { Name: 'vault', 'S3 URL': directory, 'Back up every': '' });
  await waitForText('No repository has received one yet');
  await act('Back up now');
  await waitForText(/Backed up at .*, to vault/);
  // The list of backups and its buttons are replaced when a job ends.
  await finished('backup');
  await act('Verify');
  await finished('verify');
  await act('Restore a table', { 'Table in the backup': INJECTION, 'New name': 'restored' });
  await finished('restore');
  assert.deepEqual((await sql.query('TABLE restored')).rows, [{ [INJECTION]: INJECTION }]);
  await page.getByRole('button', { name: 'Verify' }).waitFor();
  await screenshot('backups');
  await sql.query('DROP TABLE restored');
}

async function overview() {
  await open('Overview');
  for (const node of [1, 2, 3]) {
    await panel('Nodes').getByRole('row', { name: new RegExp(`Node ${node}.*% of \\d+ core.*B of.*B of`) }).waitFor();
    await waitForText(new RegExp(`node ${node} [\\d.]+ [MG]B`), page.getByRole('figure', { name: 'Memory' }));
  }
  await waitForText('0 %', page.getByRole('figure', { name: 'CPU' }).locator('.value-axis'));
  await waitForText('No problems found');
  await screenshot('overview');
}

async function narrowAndDark() {
  await page.setViewportSize({ width: 360, height: 740 });
  await page.emulateMedia({ colorScheme: 'dark' });
  for (const screen of SCREENS) {
    await open(screen);
    await page.waitForFunction(() => document.querySelector('section') && !document.body.innerText.includes('Loading…'));
    assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 360, screen);
    assert.deepEqual(await page.getByRole('alert').allInnerTexts(), [], screen);
    assert.equal(await page.locator('main img').count(), 0, screen);
    await screenshot(`narrow-${screen}`);
  }
  await page.setViewportSize({ width: 1400, height: 800 });
  await page.emulateMedia({ colorScheme: 'light' });
}

/** Local requests need no password here, so a page from another origin must not be able to read or change data. */
async function crossOriginPage(browser, sql) {
  const server = http.createServer((_, response) => response.setHeader('content-type', 'text/html').end(`<iframe src="${base}/console"></iframe>`));
  await new Promise((resolve) => server.listen(0, '127.0.0.1', resolve));
  const foreign = await browser.newPage();
  await foreign.goto(`http://127.0.0.1:${server.address().port}/`);
  const read = await foreign.evaluate(async (base) => {
    const body = '{"query": "DELETE FROM users"}';
    const tries = [
      ['/query', { method: 'POST', body, headers: { 'content-type': 'application/json' } }],
      ['/query', { method: 'POST', body, mode: 'no-cors' }],
      ['/wipe', { method: 'POST', mode: 'no-cors' }],
      ['/users/7', {}],
    ];
    return Promise.all(tries.map(([path, options]) => fetch(base + path, options).then((response) => response.text(), () => '')));
  }, base);
  assert.deepEqual(read, ['', '', '', '']);
  assert.equal(await foreign.frameLocator('iframe').locator('#console').count(), 0);
  assert.equal((await sql.query('SELECT count(*) FROM users')).rows[0].count, '3000');
  await foreign.close();
  server.close();
}

async function allowedPage(browser, sql) {
  await sql.query("CREATE ENDPOINT PUT '/echo' RETURNS ROW AS SELECT CAST(:text AS text) AS text");
  const server = http.createServer((_, response) => response.setHeader('content-type', 'text/html').end('<p>app</p>'));
  await new Promise((resolve) => server.listen(Number(pagePort), '127.0.0.1', resolve));
  const app = await browser.newPage();
  await app.goto(`http://127.0.0.1:${pagePort}/`);
  const results = await app.evaluate(async (base) => {
    const headers = { 'content-type': 'application/json' };
    const echo = { method: 'PUT', body: '{"text": "hi"}', headers: { ...headers, 'idempotency-key': 'one' } };
    const status = (path, options) => fetch(base + path, options).then((response) => response.status, () => 'blocked');
    return [
      await (await fetch(`${base}/echo`, echo)).json(),
      (await fetch(`${base}/echo`, echo)).headers.get('idempotency-replayed'),
      await status('/nothing'),
      await status('/data/users'),
      await status('/status'),
      await status('/query', { method: 'POST', body: '{"query": "SELECT 1"}', headers }),
    ];
  }, base);
  assert.deepEqual(results, [{ text: 'hi' }, 'true', 404, 403, 'blocked', 'blocked']);
  await app.close();
  server.close();
}

/** @type {(sql: Client, sites: string[]) => Promise<void>} */
async function lostNode(sql, sites) {
  await open('Nodes');
  const card = page.getByRole('group', { name: `Node ${victim}` });
  await waitForText('Not safe to stop', card);
  // The size of this table's first replica is never reported.
  await sql.query(`CREATE TABLE mirrored (id int) WITH (replication = 'all', sites = '${sites[2]}, ${sites[0]}')`);
  await sql.query('INSERT INTO mirrored SELECT generate_series(1, 7)');
  await sql.query('CREATE INDEX scanned ON numbers (n)');
  await sql.query('SELECT * FROM numbers WHERE n = -1');
  process.kill(Number(pid), 'SIGKILL');
  await waitForText('Offline: restart it', card);
  await waitForText('The remaining nodes would not form a majority');
  await screenshot('nodes-down');
  await open('Overview');
  await waitForText(`Node ${victim} is down`);
  await waitForText(/of users.* cannot be read or written.*of mirrored cannot be written.*Restart the node/);
  await waitForText(`The charts do not include node ${victim}`);
  await screenshot('overview-down');
  await page.locator('.finding', { hasText: 'under-replicated' }).getByRole('link').click();
  await waitForText('south (down)');
  // This table is in a replica group, which still works.
  const orders = page.getByRole('row', { name: 'shop.a.b.orders' });
  await waitForText('2 of 3 copies', orders);
  await waitForText('(down)', orders);
  await waitForText('size unknown', page.getByRole('rowheader', { name: 'users' }));
  await waitForText('7 rows', page.getByRole('rowheader', { name: 'mirrored' }));
  await screenshot('placement-down');
  await open('Tables');
  await waitForText('unavailable', page.getByRole('row', { name: 'users' }));
  await waitForText('2 of 3 copies', orders);
  await open('Sessions');
  await waitForText(`lacks the sessions of node ${victim}`);
  await open('Indexes');
  await waitForText(`unknown (node ${victim}`, page.getByRole('row', { name: 'scanned' }));
  await open('Replication');
  await waitForText('One more failure stops its writes');
  await waitForText('1 replica cannot be reached');
  await screenshot('replication-down');
}

/** @type {(user: string, password: string) => Promise<void>} */
async function enterCredentials(user, password) {
  await page.getByLabel('User').fill(user);
  await page.getByLabel('Password').fill(password);
}

async function logIn() {
  await open('Query');
  await run("CREATE ROLE ann LOGIN PASSWORD 'sésame'; ALTER ROLE atoll PASSWORD 'other'");
  await panel('Result').or(page.getByLabel('Password')).waitFor();
  await page.reload();
  await enterCredentials('ann', 'wrong');
  await click('Log in');
  await waitForText('password authentication failed');
  await enterCredentials('ann', 'sésame');
  await clickAndReload('Log in');
  await run("SELECT atoll.locate('users', 4)");
  await waitForText('permission denied for table users');
  await open('Statements');
  await waitForText('<insufficient privilege>');
  await open('Overview');
  await waitForText(`Node ${victim} is down`);
  await clickAndReload('Log out');
  await page.getByLabel('Password').waitFor();
}

/** To the remaining node, the loss of both others looks the same as being cut off from them. */
async function lostMajority() {
  await enterCredentials('atoll', 'other');
  await clickAndReload('Log in');
  await waitForText('Log out');
  process.kill(Number(secondPid), 'SIGKILL');
  for (const screen of SCREENS) {
    await open(screen);
    await waitForText('This node may be cut off');
    await page.locator('section').first().waitFor();
    const claims = /Restart the node|restart it|Safe to stop|No problems|is healthy|(?<!of )3 copies/;
    assert.doesNotMatch(await page.locator('main').innerText(), claims);
    await screenshot(`minority-${screen}`);
  }
  await open('Overview');
  await page.reload();
  await waitForText('unreachable', panel('Nodes').getByRole('row', { name: `Node ${victim}` }));
}

async function main() {
  const executablePath = execSync('command -v chromium || command -v chromium-browser').toString().trim();
  const browser = await chromium.launch({ executablePath, args: ['--disable-gpu', '--disable-quic'] });
  try {
    const sql = await session();
    const sites = await prepare(sql);
    page = await browser.newPage({ viewport: { width: 1400, height: 800 } });
    page.setDefaultTimeout(TIMEOUT_MS);
    const problems = [];
    page.on('pageerror', (error) => problems.push(error.stack));
    page.on('request', (request) => new URL(request.url()).origin === base || problems.push(request.url()));
    const steps = [
      firstView, earlierUrls, () => placement(sites), () => query(sites), editor, tables, groups, backups, activity, load,
      replicas, streams, api, overview, narrowAndDark, () => crossOriginPage(browser, sql), () => allowedPage(browser, sql),
      () => lostNode(sql, sites), logIn, lostMajority,
    ];
    for (const step of steps) {
      await step(sql).catch(async (error) => assert.fail(`${error.stack}\n${problems}\n${await page.locator('body').innerText()}`));
    }
    assert.deepEqual(problems, []);
  } finally {
    await Promise.all([browser.close(), ...sessions.map((client) => client.end())]);
  }
}

main().catch((error) => {
  console.error(error.message);
  process.exit(1);
});
