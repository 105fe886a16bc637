// What the scripts of this directory share: headless Chromium, and steps on the dashboard.
'use strict';

const assert = require('node:assert/strict');
const fs = require('node:fs');
const path = require('node:path');
const { setTimeout: sleep } = require('node:timers/promises');
const { chromium } = require('playwright-core');

/** @import { Locator, Page } from 'playwright-core' */

const screenshots = process.env.SLUICE_SCREENSHOTS;
const TIMEOUT_MS = 60_000;

/** @param {string} what @param {() => Promise<boolean> | boolean} condition */
async function until(what, condition) {
  const deadline = Date.now() + TIMEOUT_MS;
  while (!(await condition())) {
    assert(Date.now() < deadline, `timed out waiting until ${what}`);
    await sleep(200);
  }
  console.log(`ok: ${what}`);
}

/** Repeats assertions until they hold, because the page polls. @param {string} what @param {() => Promise<unknown>} assertions */
async function eventually(what, assertions) {
  const deadline = Date.now() + TIMEOUT_MS;
  for (;;) {
    try {
      await assertions();
      console.log(`ok: ${what}`);
      return;
    } catch (error) {
      if (Date.now() > deadline) throw new Error(`timed out waiting until ${what}`, { cause: error });
    }
    await sleep(500);
  }
}

/** @param {Page | Locator} parent @param {string} name */
function card(parent, name) {
  return parent.getByRole('region', { name, exact: true });
}

/** The rows of a card's tables, each with its texts by column. @param {Page} page @param {string} name @returns {Promise<Record<string, string>[]>} */
function rowsOf(page, name) {
  return card(page, name).locator('tbody tr').evaluateAll((rows) => rows.map((row) => {
    const titles = [...(row.closest('table')?.querySelectorAll('th') ?? [])].map((title) => title.innerText);
    return Object.fromEntries([...row.querySelectorAll('td')].map((cell, index) => [titles[index], cell.innerText.trim()]));
  }));
}

/** @param {Page} page @param {string} name */
async function screenshot(page, name) {
  if (!screenshots) return;
  for (const colorScheme of /** @type {const} */ (['dark', 'light'])) {
    await page.emulateMedia({ colorScheme });
    await sleep(300);
    await page.screenshot({ path: path.join(screenshots, `${name}-${colorScheme}.png`), fullPage: true });
  }
}

/** @param {Page} page @param {string} action @param {Record<string, string>} values */
async function submit(page, action, values) {
  const dialog = page.getByRole('dialog');
  for (const [name, value] of Object.entries(values)) await dialog.locator(`[name=${name}]`).fill(value);
  await dialog.getByRole('button', { name: action }).click();
}

/** @param {Page} page @param {Record<string, string>} values */
async function filter(page, values) {
  for (const [label, value] of Object.entries(values)) await page.getByLabel(label, { exact: true }).fill(value);
  await page.getByRole('button', { name: 'Filter' }).click();
}

/** @param {Page} page @param {string} view @param {string | RegExp} text */
async function visit(page, view, text) {
  await page.getByRole('navigation').getByRole('link', { name: view }).click();
  await page.getByRole('main').getByText(text).first().waitFor();
  assert.equal(await page.locator('main > :first-child h1').innerText(), view);
}

function findChromium() {
  const dirs = (process.env.PATH ?? '').split(path.delimiter);
  const candidates = ['chromium', 'chromium-browser'].flatMap((name) => dirs.map((dir) => path.join(dir, name)));
  const found = candidates.find((file) => fs.existsSync(file));
  assert(found, 'chromium is not on PATH; install it, for example with: apt-get install chromium');
  return found;
}

/**
 * Runs the steps, and ends the process. An error on a page, or a request for a saved object or to any other host, fails it.
 * @param {string[]} pages The addresses of the dashboards. The steps may add to them.
 * @param {RegExp} expectedErrors Of the browser's console, where each failed request is one.
 * @param {(page: Page) => Promise<void>} steps
 */
function inBrowser(pages, expectedErrors, steps) {
  runSteps(pages, expectedErrors, steps).then(
    () => process.exit(0),
    (error) => {
      console.error('failed:', error);
      process.exit(1);
    },
  );
}

/** @param {string[]} pages @param {RegExp} expectedErrors @param {(page: Page) => Promise<void>} steps */
async function runSteps(pages, expectedErrors, steps) {
  if (screenshots) fs.mkdirSync(screenshots, { recursive: true });
  // Chromium calls its vendor's services in the background.
  const onlyLoopback = ['--no-proxy-server', '--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost'];
  const browser = await chromium.launch({ executablePath: findChromium(), args: ['--disable-gpu', '--disable-quic', ...onlyLoopback] });
  try {
    const context = await browser.newContext({ viewport: { width: 1280, height: 720 }, colorScheme: 'light' });
    context.setDefaultTimeout(TIMEOUT_MS);
    /** @type {string[]} */
    const problems = [];
    context.on('weberror', (error) => problems.push(String(error.error())));
    context.on('request', (request) => {
      const { origin } = new URL(request.url());
      if (!pages.some((url) => new URL(url).origin === origin)) problems.push(`outside request: ${request.url()}`);
      if (/\/admin\/v1\/bin\/\w+$/.test(request.url())) problems.push(`the page read the content of a batch: ${request.url()}`);
    });
    // Violations of the Content-Security-Policy arrive here.
    context.on('console', (message) => {
      const text = `${message.text()} at ${message.location().url}`;
      if (message.type() === 'error' && !expectedErrors.test(text)) problems.push(text);
    });
    const page = await context.newPage();
    try {
      await steps(page);
    } catch (error) {
      console.error(problems, (await page.locator('body').innerText()).replaceAll(/\s+/g, ' '));
      throw error;
    }
    assert.deepEqual(problems, []);
  } finally {
    await browser.close();
  }
}

module.exports = { card, eventually, filter, inBrowser, rowsOf, screenshot, screenshots, submit, until, visit };
