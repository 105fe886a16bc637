// An incident, handled from the dashboard in headless Chromium. e2e/tests/gateway/admin/dashboard.rs
// starts the gateways and runs this. With SLUICE_SCREENSHOTS=DIR it saves every view, light and dark.
'use strict';

const assert = require('node:assert/strict');
const fs = require('node:fs');
const https = require('node:https');
const { setTimeout: sleep } = require('node:timers/promises');
const { inBrowser, screenshot, screenshots, submit, until, visit } = require('./harness.cjs');

/** @import { Page } from 'playwright-core' */
/** @typedef {{ name: string, cert: string, key: string }} User */

/** @type {{ page: string, fleetPage: string, barePage: string, port: number, ca: string, clients: [User, User, User] }} */
const settings = JSON.parse(process.argv[2] ?? '');
const MARKUP = '<img src=x onerror=alert(1)>';

/**
 * Sends requests until the script ends, and counts the responses by status.
 * @param {User} user
 * @param {{ uri: string, userAgent: string, pauseMs: number, connections?: number }} load
 */
function startClient(user, { uri, userAgent, pauseMs, connections = 1 }) {
  const [ca, cert, key] = [settings.ca, user.cert, user.key].map((file) => fs.readFileSync(file));
  const agent = new https.Agent({ ca, cert, key, keepAlive: true });
  const options = { host: '127.0.0.1', port: settings.port, path: uri, agent, headers: { 'user-agent': userAgent } };
  /** @type {Record<number, number>} */
  const counts = {};
  const send = () => https.get(options, (response) => {
    const status = response.statusCode ?? 0;
    counts[status] = (counts[status] ?? 0) + 1;
    response.resume().on('end', () => setTimeout(send, pauseMs));
  }).on('error', () => setTimeout(send, pauseMs));
  for (let i = 0; i < connections; i++) send();
  return counts;
}

/** The newest value of a series in the request chart. @param {Page} page @param {string} series */
async function charted(page, series) {
  return Number((await page.locator(`[data-series=${series}] b`).innerText()).replaceAll(',', ''));
}

/** Pixels in the color of rejections, above the axis of the request chart. @param {Page} page */
function rejectionPixels(page) {
  return page.locator('canvas').first().evaluate((/** @type {HTMLCanvasElement} */ canvas) => {
    const data = canvas.getContext('2d')?.getImageData(0, 0, canvas.width, canvas.height * 0.7).data ?? [];
    let found = 0;
    for (let i = 0; i < data.length; i += 4) {
      const [red = 0, green = 0, , alpha = 0] = data.slice(i, i + 4);
      if (alpha > 128 && red > 180 && green < 70) found++;
    }
    return found;
  });
}

/** @param {Page} page */
async function handleFlood(page) {
  const [flooder, scheduler, jane] = settings.clients;
  const bystanders = [
    startClient(scheduler, { uri: '/api/v1/configmaps?resourceVersion=0', userAgent: 'kube-scheduler/v1.36.2', pauseMs: 250 }),
    startClient(jane, { uri: '/api/v1/namespaces/default', userAgent: MARKUP, pauseMs: 500 }),
  ];
  await page.goto(settings.page);
  await visit(page, 'Clients', MARKUP);
  assert.equal(await page.locator('main img').count(), 0, 'a user agent became markup');

  const flood = startClient(flooder, { uri: '/api/v1/pods', userAgent: 'agent/1.2', pauseMs: 80, connections: 16 });
  const first = page.locator('tbody tr').first();
  await until('the flood is first and flagged', async () => {
    const text = await first.innerText();
    return text.includes(flooder.name) && text.includes('anomaly');
  });
  await screenshot(page, 'clients');
  await first.getByRole('link').click();
  await until('the chart shows the flood', async () => (await charted(page, 'Admitted')) > 10);
  assert.equal(await rejectionPixels(page), 0);

  await page.getByRole('button', { name: 'Trip' }).click();
  await submit(page, 'Trip', { reason: 'lists pods in a loop', duration: 'soon' });
  await page.getByRole('dialog').getByText('is not a duration').waitFor();
  await screenshot(page, 'dialog');
  await page.getByLabel('Close open watches').check();
  await submit(page, 'Trip', { duration: '1h', clusters: 'prod', sources: '127.0.0.0/8' });
  await page.getByRole('heading').getByText('tripped').waitFor();
  await until('the chart shows only rejections', async () =>
    (await charted(page, 'Admitted')) === 0 && (await charted(page, 'Rejected')) > 0);
  await until('the rejections are drawn', async () => (await rejectionPixels(page)) > 0);
  assert(flood[429], 'the flood got no 429');
  await page.getByText(`last rejected by breaker/client/${flooder.name}`).waitFor();

  const admitted = flood[200] ?? 0;
  await page.getByRole('button', { name: 'Ramp' }).click();
  await submit(page, 'Ramp', { from: '40', over: '10m' });
  await page.getByRole('heading').getByText(/ramp \d+%/).waitFor();
  await until('the chart shows the ramp', async () =>
    (await charted(page, 'Admitted')) > 0 && (await charted(page, 'Rejected')) > 0);
  assert((flood[200] ?? 0) > admitted, 'the ramp admitted nothing');
  await screenshot(page, 'client');
  for (const counts of bystanders) assert(counts[200] && !counts[429], JSON.stringify(counts));
}

/** @param {Page} page */
async function sortAndTap(page) {
  await visit(page, 'Clients', 'anomaly');
  const names = () => page.locator('tbody td:first-child bdi').allInnerTexts();
  const header = page.getByRole('button', { name: 'Client', exact: true });
  await header.click();
  const ascending = await names();
  assert.deepEqual(ascending, ascending.toSorted());
  await header.click();
  assert.deepEqual(await names(), ascending.toReversed());

  await visit(page, 'Live tap', 'rejected by breaker');
  await screenshot(page, 'tap');
  await page.getByLabel('User').fill('jane');
  await page.getByRole('button', { name: 'Filter' }).click();
  await until('the tap shows one user', async () => {
    const users = await page.locator('tbody a[href^="#client"]').allInnerTexts();
    return users.length > 1 && users.every((it) => it === 'jane');
  });
}

/** @param {Page} page */
async function readReport(page) {
  await visit(page, 'Overview', 'Taken off the apiservers');
  const card = page.getByRole('region', { name: 'Last 24 hours' });
  const line = (/** @type {string} */ label) => card.locator(`dt:text-is("${label}") + dd`).innerText();
  await until('the report shows cached reads', async () => /^[1-9]\d?% of [\d,]+$/.test((await line('Reads served')).trim()));
  assert.match(await line('Would gain'), /^pods/);
  assert.match(await line('Limited'), /^[1-9]/);
  assert.match(await line('Would have limited'), /^[1-9]/);
  assert.equal(await line('Denied by guards'), '1');
  assert.match(await line('Peak memory'), /^[1-9][\d,]* MiB$/);
  assert.match(await line('Added latency, p50'), / ms$/);
  await card.getByText('Next: Turn on the recycle bin of cluster prod').waitFor();
  await card.getByRole('link', { name: settings.clients[0].name }).click();
  await page.getByRole('heading', { name: settings.clients[0].name }).waitFor();
}

/**
 * Changes the responses of an admin route, for what the test's upstream cannot supply.
 * @param {Page} page @param {string} name @param {(body: any) => void} change
 */
function amend(page, name, change) {
  return page.route((url) => url.pathname.endsWith(`/admin/v1/${name}`), async (route) => {
    const json = await (await route.fetch()).json();
    change(json);
    await route.fulfill({ json });
  });
}

/** @param {Page} page */
async function findWriters(page) {
  const card = (/** @type {string} */ name) => page.getByRole('region', { name });
  await visit(page, 'Clients', 'Stored/s');
  const fight = card('Most written objects').locator('tbody tr').first();
  assert.match(await fight.innerText(), /default\/contested\s+secrets · prod\s+scaler-a \(3\)\s+scaler-b \(2\)\s+5\s+9\d KiB/);

  // The upstream is an embedded API server, which has neither etcd's metrics nor pods.
  await amend(page, 'overload', (body) => {
    const sizes = { sizeBytes: 2 ** 30, quotaBytes: 2 ** 31, growthBytesPerSecond: 2 ** 22, secondsUntilFull: 240 };
    body.items[0].etcd = { ...sizes, mode: 'enforce', filling: true, error: null, heldClients: ['scaler-a'] };
    const apiservers = [{ endpoint: 'https://a', usedBytes: 3 * 2 ** 30, limitBytes: 2 ** 32, error: null }];
    body.items[0].memory = { apiservers, mode: 'observe', heldClients: [MARKUP], heldCount: 100 };
  });
  await amend(page, 'client', (body) => body.pods.push({ pod: MARKUP, node: 'node-7', address: '10.0.0.7', requests: 3 }));
  await visit(page, 'Overview', 'filling up');
  assert.match(await card('Space in etcd').innerText(), /1 GiB of 2 GiB\s+4 MiB\s+4 min/);
  assert.match(await card('Stored in etcd').innerText(), /KiB\s+Writers\s+scaler-a\s+scaler-b\s+Resources\s+secrets/);
  const memory = (await card('Memory of apiservers').innerText()).replace(MARKUP, 'NAME');
  assert.match(memory, /3 GiB of 4 GiB\s+https:\/\/a\s+NAME\s*only observed\s+and 99 more/);
  await screenshot(page, 'etcd');
  await card('Space in etcd').getByRole('link', { name: 'scaler-a' }).click();
  await card('Most written objects').getByText('default/contested').waitFor();
  await card('Heaviest pods').getByText(MARKUP).waitFor();
  await card('Clusters').getByText('prod', { exact: true }).waitFor();
  await screenshot(page, 'writer');
  await page.unrouteAll({ behavior: 'ignoreErrors' });
  console.log('ok: two writers of one object are found');
}

/** @param {Page} page */
async function readHealth(page) {
  const card = (/** @type {string} */ name) => page.getByRole('region', { name, exact: true });
  await page.goto(settings.fleetPage);
  await card('Replicas').getByText('1 of 2 ready').waitFor();
  assert.match(await card('Replicas').innerText(), /127\.0\.0\.1:\d+\s+ready\s+127\.0\.0\.1:\d+\s+not ready/);
  assert.match(await card('Health').innerText(), /Needs attention[^]*lists pods in a loop \(on 1 of 2: /);
  await screenshot(page, 'overview-replicas');

  await page.goto(settings.page);
  await card('Replicas').getByText('1 of 1 ready').waitFor();
  assert.deepEqual((await page.locator('main h2').allInnerTexts()).slice(0, 3), ['Health', 'Replicas', 'Apiservers']);
  assert.match(await card('Health').innerText(), /has reached its limit[^]*Fix: stop cleaner, then run sluice guard reset prod bulk\/secrets/);
  console.log('ok: the overview begins with the problems and their fixes');
}

/** @param {Page} page @param {string} name */
async function assertButtonsOnScreen(page, name) {
  const buttons = page.getByRole('button', { name, exact: true });
  await buttons.first().waitFor();
  const isOnScreen = await buttons.evaluateAll((all) => all
    .map((button) => button.getBoundingClientRect())
    .every(({ left, right }) => left >= 0 && right <= window.innerWidth));
  assert(isOnScreen, `a ${name} button is off the screen at ${page.url()}`);
}

/** @param {Page} page */
async function tripPatternOnPhone(page) {
  await page.setViewportSize({ width: 360, height: 720 });
  await visit(page, 'Breakers', 'lists pods in a loop');
  await page.getByRole('button', { name: 'Trip a breaker' }).click();
  await assertButtonsOnScreen(page, 'Trip');
  await submit(page, 'Trip', { name: 'ja*', reason: 'a pattern' });
  await visit(page, 'Rules and guards', '10 per second');
  await assertButtonsOnScreen(page, 'Trip');
  await visit(page, 'Clients', 'tripped by ja*');
  await assertButtonsOnScreen(page, 'Trip');
  await screenshot(page, 'phone');

  // The test is too short for a baseline.
  await amend(page, 'client', (body) => Object.assign(body, {
    load: 49.6,
    baseline: { load: 0.004, ratePerSecond: 0.004 },
    anomaly: { reason: 'lists pods 496x its baseline', since: 0, factor: 496 },
  }));
  await page.getByRole('row').filter({ hasText: 'tripped by ja*' }).getByRole('link').click();
  await page.getByRole('heading', { name: 'jane' }).getByText('tripped by ja*').waitFor();
  await page.getByText('496×').waitFor();
  await assertButtonsOnScreen(page, 'Trip');
  await page.unrouteAll({ behavior: 'ignoreErrors' });

  await visit(page, 'Breakers', 'a pattern');
  await assertButtonsOnScreen(page, 'Reset');
  await page.getByRole('row').filter({ hasText: 'a pattern' }).getByRole('button', { name: 'Reset' }).click();
  await submit(page, 'Reset', {});
  await page.getByText('a pattern').waitFor({ state: 'detached' });
  await page.setViewportSize({ width: 1280, height: 720 });
  console.log('ok: a pattern is tripped, shown and reset on a phone');
}

/** @param {Page} page */
async function tapWatch(page) {
  const [, , jane] = settings.clients;
  await visit(page, 'Live tap', 'Requests');
  await page.getByLabel('Verbs').fill('watch');
  const started = page.waitForResponse((response) => response.url().endsWith('/tap?verb=watch'));
  await page.getByRole('button', { name: 'Filter' }).click();
  await started;
  const [ca, cert, key] = [settings.ca, jane.cert, jane.key].map((file) => fs.readFileSync(file));
  const watch = https.get({ host: '127.0.0.1', port: settings.port, path: '/api/v1/namespaces?watch=true', ca, cert, key });
  const rows = page.locator('tbody tr').filter({ hasText: 'namespaces?watch=true' });
  await rows.getByText('open', { exact: true }).waitFor();
  watch.on('error', () => {}).destroy();
  await rows.getByText('open', { exact: true }).waitFor({ state: 'detached' });
  assert.equal(await rows.count(), 1);
  console.log('ok: the tap shows a watch once');
}

/** @param {Page} page */
async function resetLatch(page) {
  await visit(page, 'Overview', 'Guard bulk/secrets of cluster prod is latched');
  await page.getByRole('button', { name: 'Reset latch' }).click();
  await submit(page, 'Reset', { reason: 'the cleaner is stopped' });
  await page.getByRole('dialog').getByText('guard bulk/secrets is reset').waitFor();
  await page.getByRole('button', { name: 'Close' }).click();
  await page.getByText('is latched').waitFor({ state: 'detached' });
  await page.getByText('has reached its limit').waitFor({ state: 'detached' });
}

/** @param {Page} page */
async function visitAllViews(page) {
  await visit(page, 'Overview', 'workload');
  await visit(page, 'Rules and guards', '10 per second');
  await visit(page, 'Rules and guards', 'resources: secrets');
  for (const [view, text] of /** @type {const} */ ([
    ['Overview', /^https:\/\/localhost:\d+$/],
    ['Rules and guards', 'default/roots'],
    ['Watch cache', 'configmaps'],
    ['Metastore', 'Not replicated'],
    ['Breakers', 'lists pods in a loop'],
  ])) {
    await visit(page, view, text);
    // Rates need a few samples.
    if (screenshots) await sleep(5000);
    await screenshot(page, view.toLowerCase().replaceAll(' ', '-'));
  }
  await resetLatch(page);
  await screenshot(page, 'overview-unlatched');
  await visit(page, 'Breakers', 'lists pods in a loop');
  await page.getByText('clusters: prod; sources: 127.0.0.0/8; closes watches').waitFor();
  await page.getByRole('button', { name: 'Reset' }).click();
  await submit(page, 'Reset', {});
  await page.getByText('All breakers are closed').waitFor();
  await page.getByRole('button', { name: 'Trip a breaker' }).click();
  await page.getByLabel('Scope').selectOption('rule');
  await submit(page, 'Trip', { name: 'limits/default', reason: MARKUP, verbs: 'delete, patch' });
  await page.getByRole('row').filter({ hasText: MARKUP }).getByText('verbs: delete, patch').waitFor();

  await page.goto(settings.barePage);
  await visit(page, 'Overview', 'An OverloadPolicy');
  await visit(page, 'Overview', 'no upstream cluster');
  await visit(page, 'Overview', 'Nothing needs attention');
  await screenshot(page, 'overview-bare');
  await visit(page, 'Rules and guards', 'No guards are configured');
  await visit(page, 'Rules and guards', 'samples/lists');
  await visit(page, 'Watch cache', 'Off, or not used yet');
  await visit(page, 'Recycle bin', 'Off, or nothing was deleted');
  const filtered = page.waitForResponse((it) => it.url().endsWith('/bin?namespace=shop') && it.ok());
  await page.getByLabel('Namespace').fill('shop');
  await page.getByRole('button', { name: 'Filter' }).click();
  await filtered;
  await page.getByText('No batch matches').waitFor();
  console.log('ok: every view shows its data, or says that its feature is off');
}

// The 400 is that of the invalid duration.
inBrowser([settings.page, settings.fleetPage, settings.barePage], /status of 400/, async (page) => {
  await handleFlood(page);
  await sortAndTap(page);
  await readReport(page);
  await findWriters(page);
  await readHealth(page);
  await tapWatch(page);
  await tripPatternOnPhone(page);
  await visitAllViews(page);
});
