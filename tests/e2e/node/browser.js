// Uses the live page in Chromium: node browser.js <scenario> <URL> <folder for screenshots>
// tests/e2e/ui.rs changes the cluster when this script prints a line.

const assert = require('node:assert/strict');
const { execSync } = require('node:child_process');
const axe = require('axe-core');
const puppeteer = require('puppeteer-core');

const [scenario, url, folder] = process.argv.slice(2);
let page;

async function shows(selector, text) {
  const contains = (selector, text) => document.querySelector(selector)?.textContent.includes(text);
  await page.waitForFunction(contains, { polling: 20 }, selector, text).catch(async () => {
    assert.fail(`${selector} lacks "${text}":\n${await page.evaluate(() => document.body.innerText)}`);
  });
}

async function press(...keys) {
  for (const key of keys) await page.keyboard.press(key);
}

// Checks the accessibility in both colour schemes, and keeps screenshots.
async function inspect(name) {
  await page.evaluate(axe.source);
  for (const value of ['dark', 'light']) {
    await page.emulateMediaFeatures([{ name: 'prefers-color-scheme', value }]);
    const { violations } = await page.evaluate('axe.run()');
    await page.screenshot({ path: `${folder}/${name}-${value}.png` });
    const found = violations.map(({ id, nodes }) => `${id}: ${nodes[0].html} ${nodes[0].failureSummary}`);
    assert.deepEqual(found, [], `${name}, ${value}`);
  }
}

// Returns where the field has a pixel in the colour of a failure.
function findFailedCell() {
  const canvas = document.querySelector('canvas');
  const { data } = canvas.getContext('2d').getImageData(0, 0, canvas.width, canvas.height);
  const colour = [...getComputedStyle(document.querySelector('#legend .failed')).color.match(/\d+/g).map(Number), 255];
  const pixel = data.findIndex((_, at) => at % 4 === 0 && colour.every((value, part) => data[at + part] === value)) / 4;
  const { left, top } = canvas.getBoundingClientRect();
  return [left + (pixel % canvas.width) + 2, top + Math.floor(pixel / canvas.width) + 2];
}

async function closeAgent() {
  await shows('#agent', 'Credential');
  await press('Escape');
  await page.waitForSelector('#agent', { hidden: true });
}

async function useKeyboard() {
  await press('ArrowDown', 'ArrowDown', 'Enter');
  await shows('#agent h2', 'host-7');
  await closeAgent();
  await press('ArrowRight', 'ArrowRight', 'ArrowDown');
  await shows('#hint', 'host-');
  await press('Enter');
  await closeAgent();
  await press('Escape', 'f');
  await shows('#found', 'Failed or unhealthy: 1 agent');
  await press('Escape', '/', ...'host-142', 'Enter');
  await shows('#agent h2', 'host-142');
  await inspect('search');
  await closeAgent();
  await press('Escape', 't', '?');
  await shows('#rollout', '1 to 50 of 200');
  await inspect('table');
  await press('Escape', 'Escape');
  await page.waitForSelector('canvas');
}

async function useMouse() {
  await page.mouse.click(...(await page.evaluate(findFailedCell)));
  for (const text of ['host-7', 'Refused', 'address already in use <img', 'not windows']) await shows('#agent', text);
  await inspect('rolled-back');
  assert.equal(await page.$('img'), null, "the agent's error is not markup");
  await page.click('::-p-aria(retry[role="button"])');
  await shows('#hint', 'Copied');
  const command = await page.evaluate(() => navigator.clipboard.readText());
  assert.match(command, /^kubectl opamp rollout retry edge -n \S+ --context=prod-eu$/);
}

const scenarios = {
  async rollout() {
    await shows('#legend', 'new 200');
    await inspect('healthy');
    console.log('ready');
    await shows('#failures', 'host-7');
    console.log('failure');
    await shows('#fleets', 'rolled back: 20 agents affected, 180 not reached');
    await shows('#legend', 'old 199');
    await shows('#failures', 'recovered');
    await shows('#rollout .bar', 'commit f913b6c');
    await useKeyboard();
    await useMouse();
    console.log('used');
    await shows('.stale #connection', 'no updates since');
    await inspect('stale');
    console.log('grey');
    await shows('body:not(.stale) #connection', 'live');
  },

  async crowd() {
    await shows('#fleets', '10,000');
    const bottom = await page.$eval('#legend', (legend) => legend.getBoundingClientRect().bottom);
    assert.ok(bottom < page.viewport().height, 'all agents fit on the screen');
    await page.setViewport({ width: 1366, height: 1020 });
    await page.click('#failures a');
    await shows('#agent', 'Refused');
    await inspect('crowd');
  },
};

async function main() {
  const executablePath = execSync('command -v chromium', { encoding: 'utf8' }).trim();
  // Chromium has no sandbox for root. With a pipe, it ends when this process is killed.
  const browser = await puppeteer.launch({ executablePath, args: ['--no-sandbox'], pipe: true, timeout: 120_000 });
  try {
    const permissions = ['clipboard-read', 'clipboard-sanitized-write'];
    await browser.defaultBrowserContext().overridePermissions(url, permissions);
    const errors = [];
    page = (await browser.newPage()).on('pageerror', (error) => errors.push(error));
    page.setDefaultTimeout(60_000);
    await page.setViewport({ width: 1366, height: 768 });
    await page.goto(`${url}/?context=prod-eu`);
    await scenarios[scenario]().finally(() => assert.deepEqual(errors, []));
  } finally {
    await browser.close();
  }
  console.log('passed');
}

main();
