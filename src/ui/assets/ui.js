// Merges the server's HTML into the document, draws the field, and handles the mouse and the keys.
// The query of the URL holds all state, except for the position of the cursor.

const one = (selector) => document.querySelector(selector);
const all = (selector, root = document) => [...root.querySelectorAll(selector)];
const parameter = (name) => new URLSearchParams(location.search).get(name) ?? '';

// The server sends an event every 2 s.
const SILENCE_LIMIT_MS = 6000;
const LARGEST_CELL_PX = 26;

let stream, watchdog, grid, cursor, opener;
let lastEvent = new Date();
let openAgent = '';
// Resolves when the page shows the current URL.
let shown;
let pointing = Promise.resolve();

function withChanges(changes) {
  const merged = { ...Object.fromEntries(new URLSearchParams(location.search)), ...changes };
  return `?${new URLSearchParams(Object.entries(merged).filter(([, value]) => value !== ''))}`;
}

function navigate(changes, method = 'pushState') {
  const firstRow = 'show' in changes || 'find' in changes ? { index: '' } : {};
  history[method](null, '', withChanges({ ...firstRow, ...changes }));
  showLocation();
}

const follow = (link) => link && navigate(Object.fromEntries(new URLSearchParams(link.getAttribute('href'))));
const toggle = (show) => navigate({ show: parameter('show') === show ? '' : show });

function showLocation() {
  one('#context').textContent = parameter('context');
  one('#find').value = parameter('find');
  one('#hint').textContent = '';
  all('[data-show]').forEach((button) => (button.ariaPressed = button.dataset.show === parameter('show')));
  connect();
  if (parameter('agent') !== openAgent) showAgent();
}

function connect() {
  stream?.close();
  clearTimeout(watchdog);
  // A browser opens only six connections to one server, for all its tabs together.
  if (document.hidden) return showConnection('no updates', lastEvent);
  stream = new EventSource(`events${location.search}`);
  shown = new Promise((resolve) => stream.addEventListener('message', () => setTimeout(resolve), { once: true }));
  stream.onerror = () => showConnection('no updates', lastEvent);
  stream.onmessage = ({ data }) => {
    const { html, outageSeconds } = JSON.parse(data);
    lastEvent = new Date();
    expectEvent();
    showConnection(outageSeconds && 'no contact with the API server', new Date(lastEvent - outageSeconds * 1000));
    if (html) showLive(html);
  };
  expectEvent();
}

function expectEvent() {
  clearTimeout(watchdog);
  watchdog = setTimeout(() => {
    showConnection('no updates', lastEvent);
    connect();
  }, SILENCE_LIMIT_MS);
}

function showConnection(problem, since) {
  document.body.classList.toggle('stale', Boolean(problem));
  const [state, label] = [problem ? `○ ${problem}` : '● live', one('#connection')];
  // Screen readers announce each change of the text.
  if (!label.textContent.startsWith(state)) label.textContent = problem ? `${state} since ${localTime(since)}` : state;
}

function localTime(date) {
  const day = date.toDateString() === new Date().toDateString() ? {} : { dateStyle: 'medium' };
  return date.toLocaleString('en-GB', { ...day, timeStyle: 'medium' });
}

function parse(html) {
  const { content } = Object.assign(document.createElement('template'), { innerHTML: html });
  all('time', content).forEach((time) => (time.textContent = localTime(new Date(time.dateTime))));
  return content;
}

const load = (url) => fetch(url).then((response) => response.text()).then(parse, () => 'The operator does not answer.');

function showLive(html) {
  // `draw` owns the sizes. If they were reset, the page would scroll.
  const beforeAttributeUpdated = (name) => !['style', 'width', 'height'].includes(name);
  Idiomorph.morph(one('#live'), parse(html).firstChild, { callbacks: { beforeAttributeUpdated } });
  draw();
  offerReload();
  // The server has chosen the most urgent fleet. Stay with it when another one becomes urgent.
  const { fleet } = one('#live').dataset;
  if (fleet && fleet !== parameter('fleet')) navigate({ fleet }, 'replaceState');
}

async function showAgent() {
  const [panel, agent] = [one('#agent'), (openAgent = parameter('agent'))];
  if (agent && !panel.contains(document.activeElement)) opener = document.activeElement;
  const content = agent && (await load(`agent${location.search}`));
  if (agent !== openAgent) return;
  panel.replaceChildren(content);
  panel.hidden = !agent;
  offerReload();
  if (agent || !one('#live').contains(document.activeElement)) (agent ? panel : opener)?.focus({ preventScroll: true });
}

// Reading an Agent costs the API server a request, so only the user repeats it.
function offerReload() {
  const [read, latest] = ['#agent [data-version]', '#live'].map((selector) => one(selector)?.dataset.version);
  if (read) one('#reload').hidden = !latest || read === latest;
}

// Cells fill column after column, so a rollout moves from left to right.
function layOut(count, width) {
  const rowsAt = (size) => Math.ceil(count / Math.floor(width / size));
  let size = LARGEST_CELL_PX;
  while (size > 3 && rowsAt(size) * size > innerHeight * 0.42) size--;
  const rows = rowsAt(size);
  const corner = (index) => [Math.floor(index / rows) * size, (index % rows) * size];
  return { count, size, rows, corner, width: Math.ceil(count / rows) * size, height: rows * size };
}

function draw() {
  const [field, canvas] = [one('#field'), one('canvas')];
  if (!field) return;
  const { cells, reached } = field.dataset;
  const { size, corner, width, height } = (grid = layOut(cells.length, field.clientWidth));
  Object.assign(canvas, { width: width * devicePixelRatio, height: height * devicePixelRatio });
  canvas.style.width = `${width}px`;
  const pen = canvas.getContext('2d');
  pen.scale(devicePixelRatio, devicePixelRatio);
  const stamps = all('#legend svg').map(stamp);
  [...cells].forEach((state, index) => pen.drawImage(stamps[state], ...corner(index), size, size));
  pen.strokeStyle = getComputedStyle(field).color;
  pen.setLineDash([3, 3]);
  let start = 0;
  for (const step of all('#steps li')) {
    const end = Math.ceil(step.dataset.end / grid.rows) * size;
    step.style.width = `${Math.max(0, end - start)}px`;
    start += step.offsetWidth;
    drawLine(pen, step.dataset.end);
  }
  pen.setLineDash([]);
  pen.lineWidth = 2;
  drawLine(pen, reached);
  if (cursor !== undefined) pen.strokeRect(...corner(cursor), size, size);
}

// Draws one cell with the shape and the colour of an icon.
function stamp(icon) {
  const pixels = Math.ceil(grid.size * devicePixelRatio);
  const pen = new OffscreenCanvas(pixels, pixels).getContext('2d');
  pen.scale(pixels / 10, pixels / 10);
  pen.fillStyle = getComputedStyle(icon).color;
  pen.fill(new Path2D(one(`#${icon.classList} path`).getAttribute('d')));
  return pen.canvas;
}

// Separates the first `count` cells from the others.
function drawLine(pen, count) {
  const [x, y] = grid.corner(count);
  const top = y > 0 ? x + grid.size : x;
  if (count > 0 && count < grid.count) pen.stroke(new Path2D(`M${top} 0V${y}H${x}V${grid.height}`));
}

// Moves the cursor, or hides it.
async function point(index) {
  cursor = index;
  draw();
  // One request at a time, and none for cells that the mouse has already left.
  const name = () => (index === undefined || index !== cursor ? '' : load(`cell${withChanges({ index })}`));
  const content = await (pointing = pointing.then(name));
  if (index === cursor && one('canvas')) {
    const [[x, y], { left, top }] = [grid.corner(index), one('canvas').getBoundingClientRect()];
    showHint(content, left + x, top + y + grid.size);
  }
}

const openCell = async (index) => follow((await load(`cell${withChanges({ index })}`)).querySelector?.('a'));

function showHint(content, left, top) {
  const hint = one('#hint');
  hint.replaceChildren(content);
  hint.style.left = 0;
  hint.style.left = `${Math.min(left, innerWidth - hint.offsetWidth - 30)}px`;
  hint.style.top = `${Math.min(top, innerHeight - hint.offsetHeight - 10)}px`;
}

function cellAt({ target, offsetX, offsetY }) {
  if (target !== one('canvas')) return undefined;
  const index = Math.floor(offsetX / grid.size) * grid.rows + Math.floor(offsetY / grid.size);
  return index >= 0 && index < grid.count ? index : undefined;
}

async function copy(button) {
  const { left, bottom } = button.getBoundingClientRect();
  const result = await navigator.clipboard.writeText(button.dataset.copy).then(() => 'Copied', () => 'Cannot copy');
  showHint(`${result}: ${button.dataset.copy}`, left, bottom);
}

function move(columns, rows) {
  const field = one('#field');
  if (field && (columns || document.activeElement === field)) {
    field.focus();
    return point(cursor === undefined ? 0 : Math.max(0, Math.min(grid.count - 1, cursor + columns * grid.rows + rows)));
  }
  const links = all(document.activeElement === one('#find') ? '#agents a' : '#live td a');
  links[Math.max(0, links.indexOf(document.activeElement) + rows)]?.focus();
}

function goBack() {
  if (one('#keys:popover-open')) return one('#keys').hidePopover();
  if (parameter('agent')) return navigate({ agent: '' });
  document.activeElement.blur();
  point(undefined);
  if (parameter('find') || parameter('show')) navigate({ find: '', show: '' });
}

addEventListener('keydown', (event) => {
  const everywhere = { Escape: goBack, ArrowDown: () => move(0, 1) };
  const inSearch = { ...everywhere, Enter: () => shown.then(() => follow(one('#found td a'))) };
  const outside = {
    ...everywhere,
    '/': () => one('#find').select(),
    '?': () => one('#keys').togglePopover(),
    f: () => toggle('failures'),
    t: () => toggle('table'),
    ArrowUp: () => move(0, -1),
    ArrowLeft: () => move(-1, 0),
    ArrowRight: () => move(1, 0),
    Enter: event.target.id === 'field' && (() => openCell(cursor ?? 0)),
  };
  const action = (event.target.id === 'find' ? inSearch : outside)[event.key];
  const scrollsAgent = event.key.startsWith('Arrow') && event.target.closest('#agent');
  if (!action || scrollsAgent || event.ctrlKey || event.metaKey || event.altKey) return;
  event.preventDefault();
  action();
});

addEventListener('click', (event) => {
  const target = event.target.closest('a, button, canvas');
  if (!target || event.ctrlKey || event.metaKey || event.shiftKey) return;
  if (target.href) {
    event.preventDefault();
    follow(target);
  } else if (target.dataset.copy) copy(target);
  else if (target.dataset.show) toggle(target.dataset.show);
  else if (target.id === 'reload') showAgent();
  else if (cellAt(event) !== undefined) openCell(cellAt(event));
});

for (const type of ['mousemove', 'mouseout']) {
  addEventListener(type, (event) => {
    const index = type === 'mousemove' ? cellAt(event) : undefined;
    if (event.target === one('canvas') && index !== cursor) point(index);
  });
}
addEventListener('focusout', () => (one('#hint').textContent = ''));
addEventListener('input', ({ target }) => navigate({ find: target.value }, 'replaceState'));
addEventListener('popstate', showLocation);
addEventListener('resize', draw);
document.addEventListener('visibilitychange', connect);
matchMedia('(prefers-color-scheme: dark)').addEventListener('change', draw);
showLocation();
