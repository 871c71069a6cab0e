// Keeps the status page up to date in place, and marks it when it is old.

// The limit is 30 s. The margin covers a late timer.
const OLD_AFTER = 25000;
const TIMEOUT = 8000;
const RETRY_INTERVAL = 5000;
// The elements that a reader may be looking at, including the parts of a graph.
const ANCHORS = "h2, h3, p, li, dd, figcaption, .plot, .axis";
const INTERVAL = 1000 * Number(document.body.dataset.refreshSeconds);

// The monotonic clock stops while a phone sleeps, and the wall clock can be set back.
const now = () => ({ wall: Date.now(), monotonic: performance.now() });
const since = (then) => Math.max(Date.now() - then.wall, performance.now() - then.monotonic);

// The last page that the server sent, and the time of its request. An answer can be delayed, so
// its age counts from the request.
let latest = {
  page: document.cloneNode(true),
  requested: { wall: Date.now() - performance.now(), monotonic: 0 },
};
let lastRequest = latest.requested;
let isRequesting = false;
let isOld = false;
// The page of a server that has lost its overview since `latest`, as during a restart.
let startupPage = null;

const hasOverview = (page) => !("lacksOverview" in page.body.dataset);

function hasExpired() {
  return since(latest.requested) + Number(latest.page.body.dataset.ageMillis) >= OLD_AFTER;
}

function interval() {
  return isOld && !document.hidden ? RETRY_INTERVAL : INTERVAL;
}

function tick() {
  if (hasExpired()) markAsOld();
  if (!isRequesting && since(lastRequest) >= interval()) update();
}

async function update() {
  isRequesting = true;
  lastRequest = now();
  const page = await fetchPage();
  isRequesting = false;
  // A hidden tab gets only one tick a minute, but a single timer still fires in time.
  setTimeout(tick, INTERVAL - since(lastRequest) + 50);

  startupPage = page && !hasOverview(page) && hasOverview(latest.page) ? page : null;
  if (!page || startupPage) {
    isOld = true;
    show();
  } else if (page.body.dataset.release !== latest.page.body.dataset.release) {
    // Another release may need another style sheet and script.
    location.reload();
  } else {
    latest = { page, requested: lastRequest };
    isOld = hasExpired();
    show();
  }
}

// Returns null unless a status page arrives in time.
async function fetchPage() {
  const request = new AbortController();
  const timer = setTimeout(() => request.abort(), TIMEOUT);
  try {
    const options = { cache: "no-store", redirect: "error", signal: request.signal };
    // A relative URL would inherit the password of a proxy's login, and fetch refuses such a URL.
    const response = await fetch(location.origin + location.pathname + location.search, options);
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    return response.ok && page.querySelector("header.answer") ? page : null;
  } catch (error) {
    return null;
  } finally {
    clearTimeout(timer);
  }
}

function markAsOld() {
  if (isOld) return;
  isOld = true;
  show();
}

function show() {
  const page = latest.page.cloneNode(true);
  const icon = (of) => of.querySelector("link[rel=icon]");
  if (isOld) {
    const header = page.getElementById("old");
    const format = { month: "short", day: "numeric", hour: "numeric", minute: "2-digit" };
    const time = new Date(latest.requested.wall).toLocaleString([], format);
    if (startupPage) addStartupHeadline(page);
    header.querySelector("time").textContent = time;
    header.hidden = false;
    page.getElementById("current").hidden = true;
    page.body.className = "is-old";
    page.title = header.querySelector("h1").textContent;
    icon(page).setAttribute("href", header.dataset.icon);
  }

  document.title = page.title;
  updateNode(icon(document), icon(page));
  keepingPosition(() => updateNode(document.body, page.body));
}

// Replaces "No answer" with the server's startup phase, and with the fix if it cannot start.
function addStartupHeadline(page) {
  const headline = startupPage.querySelector("#current > div").cloneNode(true);
  const startup = page.getElementById("startup");
  startup.prepend(...headline.childNodes);
  startup.hidden = false;
  page.getElementById("silence").remove();
}

// Scrolls so that the first visible text that survives the change stays where it was.
function keepingPosition(change) {
  const view = window.visualViewport;
  const offset = (element) =>
    element.getBoundingClientRect().top - document.documentElement.getBoundingClientRect().top -
    view.pageTop;
  const isShown = (element) => element.getClientRects().length > 0;

  // At the top, the reader should see a new condition appear.
  const texts = view && view.pageTop > 0 ? document.querySelectorAll(ANCHORS) : [];
  const anchors = Array.from(texts, (element) => ({ element, before: offset(element) }))
    .filter(({ element, before }) => before >= 0 && isShown(element));
  const selected = anchors.filter((it) => it.before < view.height && isInUse(it.element));

  change();

  const anchor = selected.concat(anchors).find(({ element }) => isShown(element));
  if (anchor) scrollBy(0, Math.round(offset(anchor.element) - anchor.before));
}

function isInUse(node) {
  const selection = getSelection();
  const isSelected = !selection.isCollapsed && selection.containsNode(node, true);
  return isSelected || node.contains(document.activeElement);
}

// Makes `node` equal to `wanted`, and touches only what differs.
function updateNode(node, wanted) {
  if (node.nodeType !== Node.ELEMENT_NODE) return updateText(node, wanted.data);

  for (const name of node.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) node.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  updateChildren(node, wanted);
}

// Replaces only the middle that differs, so that a selection before or after it stays.
function updateText(node, text) {
  const old = node.data;
  if (old === text) return;

  const shorter = Math.min(old.length, text.length);
  let start = 0;
  while (start < shorter && old[start] === text[start]) start++;
  let end = 0;
  while (start + end < shorter && old[old.length - 1 - end] === text[text.length - 1 - end]) end++;
  node.replaceData(start, old.length - start - end, text.slice(start, text.length - end));
}

// A command is identified by its text, so a selected one never turns into another.
function keyOf(node) {
  if (node.nodeType !== Node.ELEMENT_NODE) return node.nodeName;
  const key = node.nodeName === "CODE" ? node.textContent : node.id || node.dataset.key;
  return `${node.nodeName} ${key}`;
}

function updateChildren(parent, wanted) {
  const unmatched = Array.from(parent.childNodes);
  const children = Array.from(wanted.childNodes, (child) => {
    const at = unmatched.findIndex((node) => keyOf(node) === keyOf(child));
    if (at < 0) return child;
    const [node] = unmatched.splice(at, 1);
    updateNode(node, child);
    return node;
  });
  unmatched.forEach((node) => node.remove());

  // A node that is moved loses the selection and the focus, so the others move around it.
  children.forEach((child, at) => {
    if (child.parentNode === parent && isInUse(child)) {
      while (parent.childNodes[at] !== child) parent.childNodes[at].remove();
    } else if (parent.childNodes[at] !== child) {
      parent.insertBefore(child, parent.childNodes[at] || null);
    }
  });
}

// The clipboard's API needs HTTPS, so a tap or the Tab key only selects the command.
function selectCommand(event) {
  const command = event.target.closest("code");
  if (command) getSelection().selectAllChildren(command);
}
document.addEventListener("click", selectCommand);
document.addEventListener("focusin", selectCommand);

// No timer runs in a frozen tab, whose title stays visible.
document.addEventListener("freeze", markAsOld);
document.addEventListener("visibilitychange", tick);
addEventListener("pageshow", tick);
setInterval(tick, 1000);
setTimeout(tick, INTERVAL);
document.documentElement.classList.add("has-script");
