// Every view in a narrow window, while a writer is held back for the memory of a real apiserver.
// e2e/tests/gateway/admin/dashboard.rs runs this.
'use strict';

const assert = require('node:assert/strict');
const { once } = require('node:events');
const fs = require('node:fs');
const https = require('node:https');
const { card, eventually, inBrowser, rowsOf, screenshot, submit, until } = require('./harness.cjs');

/** @import { Page } from 'playwright-core' */

/** @type {{ page: string, port: number, ca: string, writer: { name: string, cert: string, key: string } }} */
const settings = JSON.parse(process.argv[2] ?? '');
const [ca, cert, key] = [settings.ca, settings.writer.cert, settings.writer.key].map((file) => fs.readFileSync(file));
const agent = new https.Agent({ ca, cert, key, keepAlive: true });
const MAPS = '/api/v1/namespaces/default/configmaps';
/** The narrowest window of each layout in style.css, above that of a phone. */
const WIDTHS = [1441, 1121, 900];

/** Returns the status of a request by the writer. @param {string} method @param {string} uri @param {object} [body] */
async function send(method, uri, body) {
  const headers = { 'content-type': 'application/json', 'user-agent': 'workflow-controller/v3.7.1 (linux/amd64) kubernetes/0f3a9c1' };
  const request = https.request({ host: '127.0.0.1', port: settings.port, method, path: uri, agent, headers });
  const [response] = await once(request.end(body && JSON.stringify(body)), 'response');
  await once(response.resume(), 'end');
  return response.statusCode;
}

/** Fails for a table that scrolls, a cell that covers another, or a page that is wider than the window. @param {Page} page @param {string} name */
async function assertReadable(page, name) {
  for (const width of WIDTHS) {
    await page.setViewportSize({ width, height: 720 });
    await eventually(`${name} is readable at ${width} px`, async () => {
      const cut = await page.locator('html, dialog, .scroll, td').evaluateAll((all) => all
        .filter((it) => it.scrollWidth > it.clientWidth + 1 || it.getBoundingClientRect().left + 1 < (it.matches('td + td') ? it.previousElementSibling?.getBoundingClientRect().right ?? 0 : 0))
        .map((it) => `${it.tagName} in ${it.closest('section')?.ariaLabel}: ${it.scrollWidth} of ${it.clientWidth} px`));
      assert.deepEqual(cut, []);
    });
  }
  await screenshot(page, `narrow-${name}`);
}

/** @param {Page} page @param {string} view @param {string | RegExp} text */
async function open(page, view, text) {
  await page.goto(`${settings.page}#${view}`);
  await page.getByRole('main').getByText(text).first().waitFor();
}

/** Leaves a batch, a denial, a feed and a rejection by a rule. @param {Page} page */
async function tapTraffic(page) {
  await open(page, 'tap', 'Waiting for requests');
  for (const name of ['settings-of-the-payment-service', 'kept']) assert.equal(await send('POST', MAPS, { metadata: { name } }), 201);
  assert.equal(await send('DELETE', `${MAPS}/settings-of-the-payment-service`), 200);
  assert.equal(await send('DELETE', `${MAPS}/kept`), 403);
  assert.equal(await send('GET', `${MAPS}?resourceVersion=0&labelSelector=app.kubernetes.io%2Fname%3Dpayments`), 200);
  for (const status of [200, 429]) assert.equal(await send('GET', '/api/v1/secrets'), status);
  await card(page, 'Requests').getByText('429', { exact: true }).waitFor();
  assert((await rowsOf(page, 'Requests')).some((row) => /^https:\/\/[\w.]+:\d+$/.test(row.Apiserver ?? '')));
  await assertReadable(page, 'tap');
}

/** @param {Page} page */
async function fillMemory(page) {
  const read = async () => (await (await fetch(new URL('../admin/v1/overload', settings.page))).json()).items[0].memory;
  await until('the memory has been read', async () => (await read()).apiservers[0]?.usedBytes > 0);
  const accounts = '/api/v1/namespaces/default/serviceaccounts';
  const object = (/** @type {number} */ round) => ({ metadata: { name: 'large', annotations: { round: String(round), padding: 'x'.repeat(200_000) } } });
  assert.equal(await send('POST', accounts, object(0)), 201);
  for (let round = 1; (await send('PUT', `${accounts}/large`, object(round))) !== 429; round++) assert(round < 300, 'the writer is not held back');
  await open(page, 'overview', 'Memory of apiservers');
  await eventually('the card shows the memory of the apiserver, and who is held back', async () => {
    const [{ usedBytes, endpoint }] = (await read()).apiservers;
    const [row] = await rowsOf(page, 'Memory of apiservers');
    const [, shown, url] = row?.['In use']?.match(/^([\d,]+) MiB of 128 MiB\s+(\S+)$/) ?? [];
    assert(Math.abs(Number(shown?.replace(',', '')) - usedBytes / 2 ** 20) <= 0.5, `${row?.['In use']} is not ${usedBytes}`);
    assert.deepEqual([url, row?.['Held back']], [endpoint, settings.writer.name]);
  });
  await assertReadable(page, 'overview');
}

/** @param {Page} page */
async function tripWriter(page) {
  await open(page, 'clients', settings.writer.name);
  await card(page, 'Heaviest clients').getByRole('row').filter({ hasText: settings.writer.name }).getByRole('button', { name: 'Trip' }).click();
  await assertReadable(page, 'trip');
  await submit(page, 'Trip', { reason: 'rewrites a large object in a loop', verbs: 'update, patch, delete', resources: 'serviceaccounts', duration: '1h' });
  await page.getByRole('dialog').getByText('in effect on 1 of 2').waitFor();
  await page.getByRole('button', { name: 'Cancel' }).click();
}

// One of the two replicas is gone, so the tables have their columns of replicas, and a trip gets 502.
inBrowser([settings.page], /status of 502/, async (page) => {
  await tapTraffic(page);
  await fillMemory(page);
  await tripWriter(page);
  for (const [view, text] of /** @type {const} */ ([
    ['clients', 'tripped on 1 of 2'],
    [`client?name=${settings.writer.name}`, 'Latency, p99'],
    ['rules', 'delete configmaps default/kept'],
    ['breakers', 'rewrites a large object'],
    ['cache', 'configmaps'],
    ['metastore', 'Not replicated'],
    ['tap?since=10m', 'wait reason apiserver-memory'],
    ['bin', 'settings-of-the-payment-service'],
  ])) {
    await open(page, view, text);
    await assertReadable(page, view.replace(/\W.*=.*/, '-filtered'));
  }
  const command = await card(page, 'Batches').locator('code').innerText();
  await page.getByRole('button', { name: 'Open' }).click();
  await card(page, 'Saved objects').waitFor();
  assert.match(command, /^sluice bin restore \w+ --target /);
  assert.equal(await page.getByRole('dialog').locator('code').innerText(), command);
  await assertReadable(page, 'batch');
});
