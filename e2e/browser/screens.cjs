// The dashboard shows only what is current and right: across restarts and outages, on two replicas,
// and for the read-only role. e2e/tests/gateway/admin/dashboard.rs runs this.
'use strict';

const assert = require('node:assert/strict');
const fs = require('node:fs');
const { compareMemory, compareQuota, compareScreens } = require('./figures.cjs');
const { DEV, READER, SECOND, file, json, sluice, startDashboard, startDev, startSecond } = require('./gateways.cjs');
const { card, eventually, inBrowser, rowsOf, screenshot, submit, until, visit } = require('./harness.cjs');

/** @import { Page } from 'playwright-core' */
/** @import { Running } from './gateways.cjs' */

/** @param {Page} page @param {string} name */
const button = (page, name) => page.getByRole('button', { name, exact: true });

/** @param {Page} page @param {string} text */
const status = (page, text) => page.getByRole('navigation').getByText(text, { exact: true }).waitFor();

/** As `visit`, for a view that begins with a notice. @param {Page} page @param {string} view @param {string} text */
async function visitBelowNotice(page, view, text) {
  await page.getByRole('navigation').getByRole('link', { name: view }).click();
  await page.getByRole('heading', { name: view, exact: true }).waitFor();
  await page.getByRole('main').getByText(text).first().waitFor();
}

/** @param {string} user */
function writeRule(user) {
  const rules = [{ name: 'one', continue: true, match: { users: [user] }, inFlight: { max: 5 } }];
  const document = { apiVersion: 'sluice.io/v1alpha1', kind: 'RateRules', metadata: { name: 'own' }, spec: { cluster: '*', rules } };
  fs.writeFileSync(file('.sluice/rules/own.yaml'), JSON.stringify(document));
}

/** Both processes have loaded their rules once, so their generation is the same. @param {Page} page @param {Running} dev */
async function restartWithOtherRules(page, dev) {
  await visit(page, 'Rules and guards', 'users: before');
  await dev.kill();
  await status(page, 'disconnected');
  writeRule('after');
  const restarted = await startDev();
  await status(page, 'live');
  await page.getByText('users: after').waitFor();
  await page.reload();
  await page.getByText('users: after').waitFor();
  return restarted;
}

/** The embedded API servers report no size of etcd, and have no pods. @param {Page} page @param {Running} dev */
async function readLimitsWithoutSizes(page, dev) {
  const policies = file('.sluice/upstream/policies.yaml');
  const policy = /kind: OverloadPolicy\n.*\nspec:\n/;
  fs.writeFileSync(policies, fs.readFileSync(policies, 'utf8').replace(policy, '$&  etcd: {quota: 1GiB}\n  apiserverMemory: {limit: 8GiB}\n'));
  await visit(page, 'Overview', 'Space in etcd');
  const [row] = await rowsOf(page, 'Space in etcd');
  assert.deepEqual([row?.Size, row?.['Growth/s'], row?.['Full in']], ['unknown', 'unknown', 'unknown']);
  await compareMemory(page);
  await dev.kill();
  for (const name of ['Space in etcd', 'Memory of apiservers']) await card(page, name).getByText('Out of date').waitFor();
  assert.equal(await page.getByText('No response').count(), 1);
}

/** @param {Page} page @param {Running} second */
async function stateOutageOnce(page, second) {
  for (const text of ['no upstream cluster', 'Taken off the apiservers', 'An OverloadPolicy']) await visit(page, 'Overview', text);
  await second.kill();
  await eventually('the outage is stated once, in words', async () => {
    for (const name of ['Apiservers', 'Last 24 hours', 'Overload protection']) {
      assert.match(await card(page, name).innerText(), /Out of date/);
    }
    assert.match(await card(page, 'Health').innerText(), /Unknown/);
    assert.match((await page.getByRole('alert').allInnerTexts()).join('|'), /^This page is out of date\.[^|]*connection refused; check that it is running$/);
    assert.doesNotMatch(await page.locator('body').innerText(), /os error|tcp connect/);
  });
  await screenshot(page, 'outage');
}

/** @param {Page} page */
async function rampAfterReset(page) {
  await sluice('breaker trip client jane --verb delete --reason first');
  await visit(page, 'Breakers', 'tripped for delete');
  await button(page, 'Ramp').click();
  await sluice('breaker reset client jane');
  await submit(page, 'Ramp', {});
  await page.getByRole('dialog').getByText('no breaker of client jane is open').waitFor();
  assert.deepEqual((await json('breaker list')).items, []);
  await button(page, 'Cancel').click();
  await page.getByText('All breakers are closed').waitFor();
  console.log('ok: a breaker that a colleague has reset is not ramped');
}

/** @param {Page} page */
async function tripByKeyboard(page) {
  const focused = () => page.evaluate(() => {
    const element = document.activeElement;
    const place = element?.closest('dialog') ? 'dialog' : element?.closest('tr')?.querySelector('a')?.textContent;
    return `${element?.matches('button') ? element.textContent : element?.tagName} in ${place ?? 'no row'}`;
  });
  await visit(page, 'Clients', 'sluice-admin');
  await page.getByRole('row').filter({ hasText: 'sluice-admin' }).getByRole('button', { name: 'Trip' }).press('Enter');
  const reason = page.getByRole('dialog').locator('[name=reason]');
  await reason.fill('   ');
  await reason.press('Enter');
  assert(await reason.evaluate((/** @type {HTMLInputElement} */ input) => input.validity.valueMissing), 'spaces passed for a reason');
  await reason.fill('by keyboard');
  await reason.press('Enter');
  await until('the focus is on the button that replaced Trip', async () => (await focused()) === 'Ramp in sluice-admin');

  await visit(page, 'Breakers', 'by keyboard');
  await button(page, 'Reset').press('Enter');
  await page.getByRole('dialog').locator('[name=reason]').press('Enter');
  await until('the focus stays in the card whose row is gone', async () => (await focused()) === 'SECTION in no row');

  // A client that the gateway has not seen gets a warning, which replaces the form.
  await button(page, 'Trip a breaker').press('Enter');
  await page.getByRole('dialog').locator('[name=name]').fill('unseen');
  await reason.fill('by keyboard');
  await reason.press('Enter');
  await until('the focus is on Close', async () => (await focused()) === 'Close in dialog');
  await page.keyboard.press('Enter');
  await until('the focus is back', async () => (await focused()) === 'Trip a breaker in no row');
  await sluice('breaker reset client unseen');
}

/** @param {Page} page The dashboard of both gateways. */
async function repeatPartialTrip(page) {
  const { endpoint } = (await json('overload')).items[0].endpoints[0];
  await sluice(`breaker trip endpoint ${endpoint} --reason partial`);
  await sluice('breaker trip rule samples/writes --reason partial');
  await sluice('breaker trip client sluice-admin --verb delete --duration 1h --reason partial');
  await visitBelowNotice(page, 'Overview', 'tripped on 1 of 2');
  await visitBelowNotice(page, 'Rules and guards', 'tripped on 1 of 2');
  await sluice(`breaker reset endpoint ${endpoint}`);
  await sluice('breaker reset rule samples/writes');
  await visitBelowNotice(page, 'Breakers', 'tripped on 1 of 2 for delete');
  await visitBelowNotice(page, 'Clients', 'tripped on 1 of 2 for delete');
  await screenshot(page, 'partial');
  await card(page, 'Heaviest clients').getByRole('link', { name: 'sluice-admin' }).click();
  await page.getByRole('heading').getByText('tripped on 1 of 2 for delete').waitFor();
  await button(page, 'Repeat trip').click();
  await submit(page, 'Trip', {});
  await page.getByRole('heading').getByText('tripped for delete').waitFor();
  const [repeated] = (await json('breaker list', SECOND)).items;
  assert.deepEqual([repeated.reason, repeated.verbs], ['partial', ['delete']]);
  assert(repeated.remainingSeconds <= 3600, 'the repeated trip does not end with the first');
  assert.equal(await button(page, 'Repeat trip').count(), 0);
  console.log('ok: a trip on one replica is shown as such, and repeated');
}

/** @param {Page} page The read-only role's dashboard, with one client tripped. */
async function offerReaderNothing(page) {
  for (const [view, names] of /** @type {const} */ ([['Clients', ['Ramp', 'Reset', 'Edit']], ['Breakers', ['Trip a breaker', 'Ramp', 'Reset', 'Edit']]])) {
    await visitBelowNotice(page, view, 'You have the read-only role');
    for (const name of names) {
      assert(await button(page, name).isDisabled(), `${name} is offered in ${view}`);
      assert.match((await button(page, name).getAttribute('title')) ?? '', /read-only role/);
    }
  }
  await screenshot(page, 'read-only');
  console.log('ok: the read-only role is offered no change');
}

/** @type {string[]} */
const pages = [];

// Requests fail while a gateway is down, and the late ramp gets 404.
inBrowser(pages, /status of (404|502)|net::ERR_(CONNECTION|EMPTY_RESPONSE|CONTENT_LENGTH)/, async (page) => {
  const open = (/** @type {Running} */ { address }) => {
    pages.push(address);
    return page.goto(address);
  };
  // The first start writes the sample rules only if their directory is new.
  await (await startDev()).kill();
  writeRule('before');
  const first = await startDev();
  await open(first);
  const dev = await restartWithOtherRules(page, first);
  await compareScreens(page);
  await rampAfterReset(page);
  await tripByKeyboard(page);

  const second = await startSecond();
  const [own, both, readers] = await Promise.all([startDashboard([SECOND]), startDashboard([DEV, SECOND]), startDashboard([SECOND], READER)]);
  await open(own);
  await compareQuota(page);
  await open(both);
  await repeatPartialTrip(page);
  await open(readers);
  await offerReaderNothing(page);
  await open(own);
  await stateOutageOnce(page, second);
  await open(dev);
  await readLimitsWithoutSizes(page, dev);
});
