// The tap, a batch of the bin and a guard's denials, in headless Chromium.
// e2e/tests/gateway/admin/details.rs starts the gateway, runs this, and restarts the gateway once.
// With SLUICE_SCREENSHOTS=DIR it saves each screen.
'use strict';

const assert = require('node:assert/strict');
const fs = require('node:fs');
const https = require('node:https');
const path = require('node:path');
const { text: readText } = require('node:stream/consumers');
const { card, filter, inBrowser, screenshot, until } = require('./harness.cjs');

/** @import { Locator, Page } from 'playwright-core' */

/** @type {{ page: string, fleetPage: string, port: number, pki: string }} */
const settings = JSON.parse(process.argv[2] ?? '');
const CONTENT = 'content-of-an-object';
const NAMESPACES = ['team-a', 'team-b', 'team-c', 'team-d'];

/** A request by the administrator. @param {string} method @param {string} uri */
function request(method, uri) {
  const [ca, cert, key] = ['ca.crt', 'admin.crt', 'admin.key'].map((file) => fs.readFileSync(path.join(settings.pki, file)));
  // The cache serves no tables, so an apiserver serves each read.
  const headers = method === 'GET' ? { accept: 'application/json;as=Table;v=v1;g=meta.k8s.io' } : { 'content-type': 'application/json' };
  return https.request({ host: '127.0.0.1', port: settings.port, method, path: uri, headers, ca, cert, key });
}

/** @param {string} method @param {string} uri @param {number} expected @param {object} [body] */
async function send(method, uri, expected, body) {
  /** @type {import('node:http').IncomingMessage} */
  const response = await new Promise((resolve, reject) => {
    request(method, uri).on('response', resolve).on('error', reject).end(body && JSON.stringify(body));
  });
  const text = await readText(response);
  assert.equal(response.statusCode, expected, `${method} ${uri}: ${text}`);
  return JSON.parse(text);
}

/** Each row of a card as one line. @param {Page | Locator} parent @param {string} name */
async function rows(parent, name) {
  const texts = await card(parent, name).locator('tbody tr').allInnerTexts();
  return texts.map((it) => it.replaceAll(/\s+/g, ' ').trim());
}

/** Repeats a list until the tap shows it, because a tap has no past. @param {Page} page @param {string} namespace */
function listUntilShown(page, namespace) {
  return until(`the tap shows ${namespace}`, async () => {
    await send('GET', `/api/v1/namespaces/${namespace}/endpoints`, 200);
    return (await rows(page, 'Requests')).some((it) => it.includes(`/${namespace}/`));
  });
}

/** @param {Page} page */
async function openBatch(page) {
  for (const name of NAMESPACES) await send('POST', '/api/v1/namespaces', 201, { metadata: { name } });
  await send('POST', '/api/v1/namespaces/team-d/configmaps', 201, { metadata: { name: 'prices' }, data: { a: CONTENT } });
  const claim = await send('POST', '/api/v1/namespaces/team-d/persistentvolumeclaims', 201, { metadata: { name: 'data' }, spec: { volumeName: 'disk-7' } });
  const claimRef = { namespace: 'team-d', name: 'data', uid: claim.metadata.uid };
  await send('POST', '/api/v1/persistentvolumes', 201, { metadata: { name: 'disk-7' }, spec: { claimRef, persistentVolumeReclaimPolicy: 'Delete' } });
  // Deletions that arrive together form one batch.
  await Promise.all(NAMESPACES.map((name) => send('DELETE', `/api/v1/namespaces/${name}`, 200)));

  await page.goto(`${settings.fleetPage}#bin`);
  const response = page.waitForResponse((it) => it.url().endsWith('/names'));
  await page.getByRole('row').filter({ hasText: '4 Namespace' }).getByRole('button', { name: 'Open' }).click();
  const names = await page.request.get((await response).url());
  assert.match(await names.text(), /"prices"/);
  assert.doesNotMatch(await names.text(), new RegExp(`${CONTENT}|"object"|"sealed"`));
  const dialog = page.getByRole('dialog');
  await card(dialog, 'Retained volumes').waitFor();
  const saved = await rows(dialog, 'Saved objects');
  assert.deepEqual(saved.slice(0, 4), NAMESPACES.map((name) => `Namespace ${name}`));
  assert(saved.includes('ConfigMap team-d prices'), String(saved));
  assert.match(String(await rows(dialog, 'Retained volumes')), /^disk-7 team-d\/data .*\d/);
  await screenshot(page, 'batch');
  await dialog.getByRole('button', { name: 'Close' }).click();
  console.log('ok: a batch lists its objects and volumes, through several replicas');
}

/** To save so many objects would take minutes. @param {Page} page */
async function openLargeBatch(page) {
  const object = { group: '', resource: 'configmaps', kind: 'ConfigMap', namespace: 'shop' };
  const lines = Array.from({ length: 100_000 }, (_, index) => JSON.stringify({ ...object, name: `item-${index}` }));
  lines.push(JSON.stringify({ ...object, group: 'example.com', resource: 'disks', kind: '', name: '*', notSaved: 'it cannot be read' }));
  await page.route('**/names', (route) => route.fulfill({ body: `${lines.join('\n')}\n` }));
  await page.route('**/volumes', (route) => route.fulfill({ status: 503, json: { message: 'the retained volumes are unknown' } }));
  await page.getByRole('button', { name: 'Open' }).first().click();
  const dialog = page.getByRole('dialog');
  await dialog.getByText('200 of 100,000').waitFor();
  await dialog.getByText('the retained volumes are unknown').waitFor();
  assert.deepEqual(await rows(dialog, 'Not saved'), ['disks.example.com shop all (*) it cannot be read']);
  await screenshot(page, 'batch-large');
  await dialog.getByRole('button', { name: 'Show more' }).click();
  await dialog.getByText('400 of 100,000').waitFor();
  await dialog.getByLabel('Search').fill('configmap item-99999');
  await dialog.getByText('1 of 100,000').waitFor();
  assert.deepEqual(await rows(dialog, 'Saved objects'), ['ConfigMap shop item-99999']);
  await dialog.getByRole('button', { name: 'Close' }).click();
  await page.unroute('**/names');
  await page.unroute('**/volumes');
  console.log('ok: a batch of 100,000 objects opens, and can be searched');
}

/** @param {Page} page */
async function readRestoreCommand(page) {
  for (const width of [360, 1280]) {
    await page.setViewportSize({ width, height: 720 });
    const layout = await page.locator('tbody tr').first().evaluate((row) => {
      const [before, restore] = [...row.children].slice(-2).map((it) => it.getBoundingClientRect());
      const code = row.querySelector('code');
      const texts = document.createTreeWalker(code ?? row, NodeFilter.SHOW_TEXT);
      /** @type {string[]} */
      const brokenWords = [];
      while (texts.nextNode()) {
        for (const word of String(texts.currentNode.textContent).matchAll(/\S+/g)) {
          const range = new Range();
          range.setStart(texts.currentNode, word.index);
          range.setEnd(texts.currentNode, word.index + word[0].length);
          if (range.getClientRects().length > 1) brokenWords.push(word[0]);
        }
      }
      return { command: code?.textContent, brokenWords, overlap: (before?.right ?? 0) - (restore?.left ?? 0), right: restore?.right ?? 0 };
    });
    assert.match(String(layout.command), /^sluice bin restore \w+ --target \.sluice\/kubeconfig$/);
    assert.deepEqual(layout.brokenWords, []);
    assert(layout.overlap < 1, `at ${width} px, the command covers other columns`);
    assert(width === 360 || layout.right < width, 'the command is off the screen');
    await page.getByRole('button', { name: 'Open' }).first().scrollIntoViewIfNeeded();
    await screenshot(page, `bin-${width}`);
  }
  console.log('ok: the restore command breaks no word and covers no column');
}

/** @param {Page} page */
async function giveInvalidTime(page) {
  for (const [user, before] of /** @type {const} */ ([['', '4 Namespace'], ['nobody', 'No batch matches']])) {
    await filter(page, { User: user, Since: '' });
    await page.getByText(before).waitFor();
    await filter(page, { Since: 'yesterday' });
    await page.getByText('is neither a time nor an age').waitFor();
    assert.equal(await card(page, 'Batches').count(), 0);
  }
  console.log('ok: an invalid time shows the error alone');
}

/** @param {Page} page */
async function traceDenial(page) {
  await send('POST', '/api/v1/namespaces', 201, { metadata: { name: 'bank', labels: { 'sluice.io/critical': 'true' } } });
  await page.goto(`${settings.fleetPage}#tap?verb=delete&code=403`);
  await page.getByText('Waiting for requests').waitFor();
  await send('DELETE', '/api/v1/namespaces/bank', 403);
  await page.getByText('denied by guard dev-defaults/roots').waitFor();
  await page.getByRole('navigation').getByRole('link', { name: 'Rules and guards' }).click();
  await card(page, 'Guard denials').waitFor();
  const expected = /^.*\d:\d\d:\d\d.* sluice-admin delete namespaces bank dev-defaults\/roots local denied 127\.0\.0\.1:\d+ 1$/;
  assert.match(String(await rows(page, 'Guard denials')), expected);
  await card(page, 'Guard denials').scrollIntoViewIfNeeded();
  await screenshot(page, 'denials');
  console.log('ok: a denial names who, what, when and the guard');
}

/** @param {Page} page */
async function filterTap(page) {
  await page.goto(`${settings.page}#tap`);
  for (const [values, hint] of /** @type {const} */ ([
    [{ Verbs: 'lsit' }, '`lsit` is not a verb'],
    [{ Verbs: '', Resources: 'cm' }, 'write `configmaps`'],
    [{ Resources: '', Apiservers: 'https://nowhere' }, 'there are 2: https://127.0.0.1:'],
  ])) {
    await filter(page, values);
    await page.getByRole('alert').getByText(hint).waitFor();
    assert.equal(await card(page, 'Requests').count(), 0);
  }

  const url = String(await page.locator('datalist option').first().getAttribute('value'));
  await filter(page, { Resources: 'endpoints', Apiservers: url });
  await page.reload();
  assert.equal(await page.getByLabel('Apiservers').inputValue(), url);
  await until('one apiserver has served five lists', async () => {
    await send('GET', '/api/v1/endpoints', 200);
    return (await rows(page, 'Requests')).length >= 5;
  });
  assert.deepEqual((await rows(page, 'Requests')).filter((it) => !it.includes(` ${url} `)), []);
  await filter(page, { Apiservers: '' });
  assert.equal(new URL(page.url()).hash, '#tap?resource=endpoints');
  await page.goBack();
  await until('the earlier filter is back', async () => (await page.getByLabel('Apiservers').inputValue()) === url);
  await filter(page, { Apiservers: '' });
  console.log('ok: the tap filters by apiserver, keeps its filter in the URL, and rejects what cannot match');
}

/** A headless browser never hides a tab. @param {Page} page @param {boolean} isHidden */
function setHidden(page, isHidden) {
  return page.evaluate((value) => {
    Object.defineProperty(document, 'hidden', { value, configurable: true });
    document.dispatchEvent(new Event('visibilitychange'));
  }, isHidden);
}

/** @param {Page} page */
async function hideTap(page) {
  await listUntilShown(page, 'before-hiding');
  const watch = request('GET', '/api/v1/endpoints?watch=true').on('error', () => {}).end();
  await card(page, 'Requests').getByText('open', { exact: true }).waitFor();
  await setHidden(page, true);
  await card(page, 'Requests').getByText('unknown', { exact: true }).waitFor();
  watch.destroy();
  await setHidden(page, false);
  await listUntilShown(page, 'after-hiding');
  assert.match(String(await rows(page, 'Requests')), /after-hiding.* are missing, because the tab was hidden.*before-hiding/);
  console.log('ok: a hidden tab keeps its rows, and notes the gap');
}

/** @param {Page} page @param {Page} fleetPage */
async function restartUnderTap(page, fleetPage) {
  await fleetPage.goto(`${settings.fleetPage}#tap?resource=endpoints`);
  for (const tap of [page, fleetPage]) await listUntilShown(tap, 'before-restart');
  console.log('waiting for a restart');
  await page.getByText('because the connection was lost').first().waitFor();
  await fleetPage.getByText(/because replica \S+ was not included/).first().waitFor();
  await until('the gateway serves', () => send('GET', '/api/v1/namespaces/default/endpoints', 200).then(() => true, () => false));
  for (const tap of [page, fleetPage]) {
    await listUntilShown(tap, 'after-restart');
    assert.match(String(await rows(tap, 'Requests')), /after-restart.* are missing.*before-restart/);
  }
  assert.equal(await page.getByText('The tap is not connected').count(), 0);
  await screenshot(page, 'tap-gaps');
  console.log('ok: the tap reconnects after a restart');
}

// The test causes failed requests on purpose.
inBrowser([settings.page, settings.fleetPage], /^Failed to load resource/, async (page) => {
  await openBatch(page);
  await openLargeBatch(page);
  await readRestoreCommand(page);
  await giveInvalidTime(page);
  await traceDenial(page);
  await filterTap(page);
  await hideTap(page);
  await restartUnderTap(page, await page.context().newPage());
});
