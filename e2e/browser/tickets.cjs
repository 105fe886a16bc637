// Operators who share a gateway, and who look into its past: trips that meet, filters by time, a
// restart, the search of the audit logs, and the read-only role. e2e/tests/gateway/admin/dashboard.rs runs this.
'use strict';

const assert = require('node:assert/strict');
const fs = require('node:fs');
const { DEV, READER, SECOND, file, json, send, sluice, startDashboard, startDev, startDevWithReader, startSecond } = require('./gateways.cjs');
const { card, eventually, filter, inBrowser, rowsOf, screenshot, submit } = require('./harness.cjs');

/** @import { Page } from 'playwright-core' */
/** @import { Running } from './gateways.cjs' */

const MAPS = '/api/v1/namespaces/default/configmaps';
const ACCOUNT = 'system:serviceaccount:ops:cleaner';
/** Far from UTC, and by no whole number of hours. */
const TIME_ZONE = 'Asia/Kathmandu';
const RULES = {
  apiVersion: 'sluice.io/v1alpha1',
  kind: 'RateRules',
  metadata: { name: 'own' },
  spec: { cluster: '*', rules: [{ name: 'shared', match: { resources: ['endpoints'] }, rate: { perSecond: 0.002, burst: 1, key: ['namespace'] } }] },
};

/** @param {Page} page @param {string} name */
const button = (page, name) => page.getByRole('button', { name, exact: true });

/** @param {Page} page @param {string} fragment */
const show = (page, fragment) => page.goto(`${page.url().split('#')[0]}#${fragment}`);

/** The headers of a request as an administrator with another name. @param {string} user */
const as = (user) => ({ 'impersonate-user': user, 'impersonate-group': 'system:masters' });

/** @param {Page} page */
async function replaceTrip(page) {
  const dialog = page.getByRole('dialog');
  await show(page, 'breakers');
  await button(page, 'Trip a breaker').click();
  await dialog.locator('[name=name]').fill('jane');
  await sluice('breaker trip client jane --reason floods');
  await dialog.getByText('This replaces the trip by sluice-admin (until reset): floods').waitFor();
  await screenshot(page, 'replace');
  await submit(page, 'Trip', { reason: 'a test', duration: '5s' });
  await dialog.getByText('this replaces the trip by sluice-admin (until reset): "floods"; the breaker now ends sooner').waitFor();
  await button(page, 'Close').click();

  // The command takes an endpoint without its scheme too.
  const endpoint = (await json('overload')).items[0].endpoints[0].endpoint.replace('https://', '');
  for (const target of ['client joe', 'cluster local --verb=patch', `endpoint ${endpoint}`]) {
    await sluice(`breaker trip ${target} --reason theirs`);
    const { warnings } = await json(`breaker trip ${target} --reason mine --duration 1h`);
    assert.match(String(warnings), /this replaces the trip by sluice-admin \(until reset.*\): "theirs"/);
    await sluice(`breaker reset ${target.split(' --', 1)}`);
  }
  console.log('ok: a trip names the one that it replaces');
}

/** @param {Page} page */
async function widenTrip(page) {
  await sluice('breaker trip client agent --verb delete --user-agent helm --allow-group ops --duration 1h --reason deletes');
  await show(page, 'client?name=agent');
  await button(page, 'Edit').click();
  await page.getByLabel('Only user agents: helm').uncheck();
  await screenshot(page, 'widen');
  await submit(page, 'Trip', { verbs: '' });
  await button(page, 'Close').click();
  const breaker = (await json('breaker list')).items.find((/** @type {any} */ it) => it.name === 'agent');
  assert.deepEqual([breaker.verbs, breaker.userAgents, breaker.allowGroups, breaker.reason], [undefined, undefined, ['ops'], 'deletes']);
  assert(breaker.remainingSeconds <= 3600, 'the wider trip does not end with the first');
  console.log('ok: a trip is widened');
}

/** @param {Page} page */
async function filterBin(page) {
  assert.equal((await send(DEV.api, 'POST', MAPS, { metadata: { name: 'prices' } })).status, 201);
  assert.equal((await send(DEV.api, 'DELETE', `${MAPS}/prices`, undefined, as(ACCOUNT))).status, 200);
  await show(page, 'bin');
  await card(page, 'Batches').getByText('prices').waitFor();
  const time = Date.parse((await json('bin list')).items[0].time);
  const local = (/** @type {number} */ minutes) => new Date(time + minutes * 60_000).toLocaleString('sv', { timeZone: TIME_ZONE });
  assert.equal((await rowsOf(page, 'Batches'))[0]?.Deleted?.split('\n')[0], local(0));
  const day = (/** @type {number} */ days) => local(days * 24 * 60).slice(0, 10);
  const clock = (/** @type {number} */ minutes) => local(minutes).slice(11, 16);
  for (const [values, expected] of /** @type {const} */ ([
    [{ User: '*:ops:cleaner' }, 'prices'],
    [{ User: '*:ops:other' }, 'No batch matches'],
    [{ Since: day(0), Until: day(0) }, 'prices'],
    [{ Until: day(-1) }, 'No batch matches'],
    [{ Since: local(0), Until: local(0) }, 'prices'],
    [{ Since: clock(-9), Until: clock(-1) }, 'No batch matches'],
    [{ Since: new Date(time).toISOString() }, 'prices'],
    [{ Since: '2027-02-30' }, 'is neither a time nor an age'],
    [{ Since: '1h30m' }, 'prices'],
    [{ Since: '1h', Until: '2h' }, 'ends before it begins'],
    [{ User: '*:ops:cleaner', Since: clock(0), Until: clock(0) }, 'prices'],
  ])) {
    await filter(page, { User: '', Since: '', Until: '', ...values });
    await page.getByRole('main').getByText(expected).waitFor();
  }
  await page.reload();
  await page.getByText(`From ${day(0)} ${clock(0)}:00 to ${day(0)} ${clock(0)}:59`).waitFor();
  await card(page, 'Batches').getByText('prices').waitFor();
  assert.equal(await page.getByLabel('User').inputValue(), '*:ops:cleaner');
  await screenshot(page, 'bin-filtered');
  console.log('ok: the bin is filtered by an account, a date and a time of day, and keeps that in the URL');
}

/** @param {Page} page It shows a filter of the bin, after another. */
async function goBackFromDialogs(page) {
  await page.getByRole('button', { name: 'Open' }).click();
  await card(page, 'Saved objects').waitFor();
  await page.goBack();
  await page.getByRole('dialog').waitFor({ state: 'detached' });
  await show(page, 'breakers');
  await button(page, 'Trip a breaker').click();
  await page.goBack();
  await page.getByRole('dialog').waitFor({ state: 'detached' });
  console.log('ok: going back closes a dialog');
}

/** @param {Page} page @param {Running} dev */
async function reloadDuringOutage(page, dev) {
  const namespace = { metadata: { name: 'bank', labels: { 'sluice.io/critical': 'true' } } };
  assert.equal((await send(DEV.api, 'POST', '/api/v1/namespaces', namespace)).status, 201);
  assert.equal((await send(DEV.api, 'DELETE', '/api/v1/namespaces/bank')).status, 403);
  await show(page, 'rules');
  await card(page, 'Guard denials').getByText('delete namespaces bank').waitFor();
  await eventually('the denial is in the audit log', async () => assert.match(fs.readFileSync(file('.sluice/audit.log'), 'utf8'), /"code":403/));
  await dev.kill();
  await page.reload();
  await page.getByRole('alert').getByText('connection refused').waitFor();
  await startDevWithReader();
  await page.getByRole('navigation').getByText('live', { exact: true }).waitFor();
  await card(page, 'Rate rules').getByText('resources: endpoints').waitFor();
  console.log('ok: a page that is loaded during an outage recovers');
}

/** @param {Page} page */
async function findEarlierDenial(page) {
  await card(page, 'Guard denials').getByText('None since the gateway started').waitFor();
  await screenshot(page, 'denials-after-restart');
  await card(page, 'Guard denials').getByRole('link', { name: 'Search the audit log' }).click();
  await card(page, 'Requests').getByText('denied by guard dev-defaults/roots').waitFor();
  assert.match((await rowsOf(page, 'Requests'))[0]?.Request ?? '', /^delete \/api\/v1\/namespaces\/bank/);
  console.log('ok: a denial is found after a restart');
}

/** @param {Page} page */
async function findSharersOfBucket(page) {
  for (const [user, namespace, status] of /** @type {const} */ ([['first', 'default', 200], ['other', 'bank', 200], ['second', 'default', 429]])) {
    assert.equal((await send(DEV.api, 'GET', `/api/v1/namespaces/${namespace}/endpoints`, undefined, as(user))).status, status);
  }
  await eventually('the rejection is in the audit log', async () => assert.match(fs.readFileSync(file('.sluice/audit.log'), 'utf8'), /"second"/));
  await filter(page, { User: 'second', Status: '429', Since: '10m' });
  await card(page, 'Requests').getByRole('link', { name: /^bucket / }).click();
  await eventually('the search finds who has used the bucket', async () =>
    assert.deepEqual((await rowsOf(page, 'Requests')).map((row) => [row.Client?.split('\n')[0], row.Status]), [['second', '429'], ['first', '200']]));
  await screenshot(page, 'bucket');
}

/** @param {Page} page The dashboard of both gateways. @param {Running} second It has no audit file. */
async function distrustEmptyResult(page, second) {
  const logOf = async (/** @type {{ admin: number }} */ { admin }) => (await rowsOf(page, 'Audit logs')).find((row) => row.Replica === `127.0.0.1:${admin}`);
  await show(page, 'tap?code=418&since=2d');
  await page.getByText('That does not mean that there was none').waitFor();
  assert.equal((await logOf(DEV))?.State, 'searched, with gaps');
  assert.match((await logOf(DEV))?.Missing ?? '', new RegExp(`reaches back only to ${(await logOf(DEV))?.['Reaches back to']}`));
  assert.equal((await logOf(SECOND))?.State, 'not searched');
  assert.match((await logOf(SECOND))?.Missing ?? '', /standard output/);
  await screenshot(page, 'search-empty');
  await second.kill();
  await button(page, 'Filter').click();
  await eventually('a replica that is gone is named', async () => assert.match((await logOf(SECOND))?.Missing ?? '', /connection refused/));
}

/** No search of a small log lasts long enough to see or to break off. @param {Page} page */
async function breakSearchOff(page) {
  const request = { time: new Date().toISOString(), stage: 'complete', user: 'jane', verb: 'list', uri: '/api/v1/pods', code: 429, waitReason: 'seats' };
  const lines = [...Array.from({ length: 1200 }, () => request), { progress: { readBytes: 1, totalBytes: 4 } }];
  await page.route('**/tap?*', (route) => route.fulfill({ body: lines.map((line) => `${JSON.stringify(line)}\n`).join('') }));
  await button(page, 'Filter').click();
  await card(page, 'Audit logs').getByText('not finished').waitFor();
  await page.getByText('the newest 500 of 1,200').waitFor();
  await page.getByText('Requests may be missing').waitFor();
  await card(page, 'Requests').getByText('wait reason seats').first().waitFor();
  await page.route('**/tap?*', () => {});
  await button(page, 'Filter').click();
  await button(page, 'Stop').click();
  await page.getByText('The search was stopped').waitFor();
  await page.unrouteAll({ behavior: 'ignoreErrors' });
  console.log('ok: a search that has not finished says so');
}

/** @param {Page} page The read-only role's dashboard. */
async function offerReaderOnlyItsRoutes(page) {
  /** @type {string[]} */
  const refused = [];
  page.on('response', (response) => response.status() === 403 && refused.push(response.url()));
  await show(page, 'bin');
  await page.getByText('You have the read-only role').waitFor();
  for (const control of [page.getByRole('button', { name: 'Open' }), page.getByLabel('Namespace'), page.getByLabel('Name', { exact: true })]) {
    assert(await control.isDisabled());
    assert.match((await control.getAttribute('title')) ?? '', /read-only role/);
  }
  await screenshot(page, 'bin-read-only');
  for (const [view, text] of /** @type {const} */ ([['rules', 'None since the gateway started'], ['client?name=first', 'Watch its requests'], ['tap', 'You have the read-only role']])) {
    await show(page, view);
    await page.reload();
    await page.getByText('You have the read-only role').waitFor();
    await page.getByText(text).waitFor();
    assert.equal(await page.locator('main a[href^="#tap"], main form').count(), 0, view);
  }
  assert.deepEqual(refused, []);
  console.log('ok: the read-only role is offered nothing that it would be refused');
}

/** @type {string[]} */
const pages = [];

// Requests fail while a gateway is down, and a client that has sent nothing gets 404.
inBrowser(pages, /status of (404|502)/, async (page) => {
  const open = (/** @type {Running} */ { address }) => {
    pages.push(address);
    return page.goto(address);
  };
  const session = await page.context().newCDPSession(page);
  await session.send('Emulation.setTimezoneOverride', { timezoneId: TIME_ZONE });
  fs.mkdirSync(file('.sluice/rules'), { recursive: true, mode: 0o700 });
  fs.writeFileSync(file('.sluice/rules/own.yaml'), JSON.stringify(RULES));
  const dev = await startDev();
  await open(await startDashboard([DEV]));
  await replaceTrip(page);
  await widenTrip(page);
  await filterBin(page);
  await goBackFromDialogs(page);
  await reloadDuringOutage(page, dev);
  await findEarlierDenial(page);
  await findSharersOfBucket(page);
  await breakSearchOff(page);
  const second = await startSecond();
  await open(await startDashboard([DEV, SECOND]));
  await distrustEmptyResult(page, second);
  await open(await startDashboard([DEV], READER));
  await offerReaderOnlyItsRoutes(page);
});
