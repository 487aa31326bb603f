// Lays out /ui/state (crates/core/src/report/dashboard.rs). The agent computes all facts about the cluster.
// Every string is untrusted, and reaches the page only as a text node.
'use strict';

const POLL_MS = 1000;
// The request timeout, and the age at which an answer is stale.
const STALE_MS = 4000;
// Each level has a symbol, so that nothing depends on colour alone.
const SYMBOLS = { problem: '✕', warning: '!', good: '✓', normal: '•' };

const byId = (id) => document.getElementById(id);

// The last answer, when it was requested, and why the latest request failed.
let state = null;
let requestedAt = 0;
let failure = null;

// Creates an element from 'tag.class.class'. Skips children that are null, false or empty.
function el(selector, ...children) {
  const [tag, ...classes] = selector.split('.');
  const element = document.createElement(tag);
  element.classList.add(...classes);
  element.append(...children.flat().filter(Boolean));
  return element;
}

// Gives `target` these children, but keeps unchanged nodes, so that a selection survives an update.
function update(target, children) {
  const old = [...target.childNodes];
  children.forEach((child, index) => {
    if (!old[index]) target.append(child);
    else if (old[index].cloneNode().isEqualNode(child.cloneNode())) update(old[index], [...child.childNodes]);
    else old[index].replaceWith(child);
  });
  old.slice(children.length).forEach((node) => node.remove());
}

function symbol(level) {
  const element = el(`span.symbol.${level}`, SYMBOLS[level]);
  element.setAttribute('role', 'img');
  element.setAttribute('aria-label', level);
  return element;
}

// Shows 'quoted commands' as code.
function hint(text) {
  const parts = text.split(/(?<!\w)'([^']+)'(?!\w)/).map((part, index) => (index % 2 ? el('code', part) : part));
  return el('p.hint', el('b', 'hint: '), parts);
}

const message = ({ level, text, hints }) => el(`div.message.${level}`, el('p', text), hints.map(hint));
const notice = (each) => el(`li.notice.${each.level}`, symbol(each.level), message(each));
const arrows = (text) => text.replace(' -> ', ' → ');
const cellsOf = (member) => Object.fromEntries(state.columns.map((name, index) => [name, member.cells[index]]));

function tile({ title, level, value, details }) {
  const lines = details.map((detail) => el('p.muted', detail));
  return el('section.tile', el('h2', title), el('p.value', symbol(level), value), lines);
}

function card({ member: index, name, parent, channel }) {
  const circular = channel && parent === null && el('p.muted', `circular: replicates from ${channel.source}`);
  if (index === null) return el('div.card.foreign', el('p', el('b.name', name)), el('p.muted', 'not a member'));
  const member = state.members[index];
  const { address, role, state: use, sync, lag, version } = cellsOf(member);
  return el(
    `div.card.${member.level}`,
    el('p.title', symbol(member.level), el('b.name', name), el('span.role', arrows(role))),
    el('p.muted', version === '-' ? address : `${address} · ${version}`),
    el(
      'p.chips',
      use === 'NA' && el('span.chip.problem', 'unavailable'),
      member.zone && el('span.chip', `zone ${member.zone}`),
      sync === 'yes' && el('span.chip.good', 'sync set'),
      sync === 'NO ACK' && el('span.chip.warning', 'sync set: NO ACK'),
      lag !== '-' && el('span.chip', `lag ${lag}`),
    ),
    circular,
  );
}

// Returns the roots of a nested list. The style sheet draws the edges.
function diagram(nodes) {
  const items = nodes.map((node) => {
    const edge = node.parent !== null && el(`div.edge.${node.channel.level}`, el('span', node.channel.state));
    return el('li', el('div.node', edge, card(node)), el('ul'));
  });
  nodes.forEach(({ parent }, index) => parent !== null && items[parent].lastChild.append(items[index]));
  return items.filter((_, index) => nodes[index].parent === null);
}

// The tree grows to the right if it fits, and otherwise downwards.
function fitDiagram() {
  const tree = byId('diagram');
  tree.classList.toggle('long-names', Boolean(state?.diagram.some(({ name }) => name.length > 16)));
  tree.classList.remove('indented');
  tree.classList.toggle('indented', tree.scrollWidth > tree.clientWidth);
}

function servers({ columns, members }) {
  const row = ({ level, cells: [name, ...cells], tags, notes }) =>
    el(
      'tr',
      el('th', el('p.title', symbol(level), el('b.name', name))),
      cells.map((cell) => el('td', arrows(cell))),
      el('td.notes', notes.map(message), el('p.chips', tags.map((tag) => el('span.chip', tag)))),
    );
  const head = el('tr', [...columns, 'latest decision'].map((name) => el('th', name)));
  return [el('thead', head), el('tbody', members.map(row))];
}

// Draws each phase as a bar that starts where the previous one ended.
function timeline(phases) {
  const total = phases.reduce((sum, [, ms]) => sum + ms, 0) || 1;
  let start = 0;
  const rows = phases.map(([name, ms]) => {
    const bar = el('div.bar');
    bar.style.marginLeft = `${(100 * start) / total}%`;
    bar.style.width = `${(100 * ms) / total}%`;
    start += ms;
    return el('li', el('span', name), el('span.ms', `${ms.toFixed(1)} ms`), el('div.track', bar));
  });
  return el('ol.timeline', rows);
}

function roleChange(change, index) {
  const summary = el(
    'summary',
    el('span.chip', `epoch ${change.epoch}`),
    el('b', arrows(change.servers)),
    el('span', change.cause),
    change.lost_transactions && el('span.chip.problem', 'lost transactions'),
    el('span.muted.when', change.at),
    el('b.ms', change.downtime),
  );
  const facts = el('p.facts.muted', [...change.impact, ...change.notes].map((fact) => el('span', fact)));
  const details = el('details', summary, timeline(change.phases), facts);
  details.open = index === 0;
  return details;
}

function roleChanges(history) {
  if (history?.length) return history.map(roleChange);
  return [el('p.muted', history ? 'No role changes yet.' : 'The history has not been read from ZooKeeper yet.')];
}

function showContent(previous) {
  const changed = (key) => JSON.stringify(state[key]) !== JSON.stringify(previous?.[key]);
  const nothing = { level: 'good', text: 'None.', hints: [] };
  document.querySelector('main').hidden = false;
  update(byId('cluster'), [new Text(state.cluster)]);
  update(byId('tiles'), state.tiles.map(tile));
  update(byId('notices'), (state.notices.length ? state.notices : [nothing]).map(notice));
  update(byId('diagram'), diagram(state.diagram));
  update(byId('servers'), servers(state));
  // Otherwise the entries that the user has opened would close.
  if (changed('history')) byId('history').replaceChildren(...roleChanges(state.history));
  // Trying a layout can move the scroll position.
  if (changed('diagram')) fitDiagram();
}

// Returns why the page is not current, or null.
function whyStale() {
  if (!state) return failure && `Waiting for the agent (${failure}).`;
  const age = Date.now() - requestedAt;
  const silent = `the agent on ${state.agent} for ${Math.round(age / 1000)} s`;
  if (failure) return `No answer from ${silent} (${failure}). The agent on any other member serves this page too.`;
  if (age > STALE_MS) return `No update from ${silent}.`;
  return state.stale && `The agent on ${state.agent} reports: ${state.stale}. This is the last known state.`;
}

function showFreshness() {
  const why = whyStale();
  document.body.classList.toggle('stale', Boolean(why));
  byId('stale').hidden = !why;
  update(byId('stale'), why ? [el('b', state ? 'Stale data. ' : 'No data. '), new Text(why)] : []);
  if (!state) return;
  const { level, text } = why ? { level: 'warning', text: 'stale' } : state.health;
  update(byId('health'), [el(`p.badge.${level}`, symbol(level), text)]);
  const time = `${new Date(requestedAt).toISOString().slice(11, 19)} UTC`;
  update(byId('origin'), [new Text(`${why ? 'last answer' : 'live'} from ${state.agent} · ${time}`)]);
  document.title = `${state.cluster}: ${text}`;
}

async function refresh() {
  const [previous, now] = [state, Date.now()];
  try {
    const response = await fetch('ui/state', { signal: AbortSignal.timeout(STALE_MS) });
    if (!response.ok) throw new Error(`HTTP status ${response.status}`);
    state = await response.json();
    showContent(previous);
    [requestedAt, failure] = [now, null];
  } catch (error) {
    failure = error.message;
  }
  showFreshness();
}

// One request at a time, and none from a hidden tab.
async function poll() {
  if (!document.hidden) await refresh();
  setTimeout(poll, POLL_MS);
}

poll();
setInterval(showFreshness, POLL_MS);
document.addEventListener('visibilitychange', showFreshness);
window.addEventListener('resize', fitDiagram);
