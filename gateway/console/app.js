// The shell around all pages: the session, the navigation and the router.

import { ask, Refused } from "./api.js";
import { h, replace } from "./dom.js";
import { banner, watchHealth } from "./health.js";
import { icon, logo } from "./icons.js";
import { installation } from "./installation.js";
import { ROUTES } from "./routes.js";
import { showSignIn } from "./sign-in.js";
import { failure, iconButton, loading, messageOf, pageHeader } from "./ui.js";
import { uploads } from "./upload.js";

/**
 * @typedef {object} Session
 * @property {boolean} signedIn
 * @property {boolean} singleSignOn
 * @property {boolean} isPrivate whether the connection uses TLS or stays on this machine
 * @property {boolean} isPackage
 * @property {string} commandPrefix what an operator types before `hayloft`
 * @property {boolean} hasAdminToken whether commands work on this gateway's machine
 * @property {string} image for a new machine
 * @property {string} name
 * @property {string | null} accessKeyId if the user signed in with one
 * @property {string[]} scope the endpoints of the admin API that the user may call, or `*`
 * @property {boolean} mayBrowse
 * @property {{url: string, region: string}} s3
 * @property {{url: string} | null} k2v
 * @property {{scheme: string, rootDomain: string | null, port: string} | null} website
 * @property {string} version
 */

/**
 * A page fills `place`, which is shown once the promise resolves. It may return a function that stops its timers.
 * @typedef {(place: HTMLElement, session: Session, path: string[], query: URLSearchParams) => Promise<void | (() => void)>} Page
 */

/** Tells the script in `index.html` that requesting a page's data early is likely to succeed. */
const SIGNED_IN_HINT = "hayloft signed in";
/** Before a page is loaded again because the gateway could not be reached. */
const RETRY_DELAY = 5000;
const LINK_PREFIX = "#sign-in=";

const app = /** @type {HTMLElement} */ (document.getElementById("app"));
const main = h("main", { id: "main", tabindex: "-1" });
const nav = h("nav", { id: "pages", "aria-label": "Pages" });
/** Shows the navigation on a narrow screen. */
const menu = iconButton("menu", "Menu", () => setMenu(menu.ariaExpanded !== "true"), "quiet menu-toggle");
menu.setAttribute("aria-controls", nav.id);
/** @type {Session | undefined} */
let session;
/** @type {void | (() => void)} */
let stopPage;
/** @type {undefined | (() => void)} */
let stopHealth;
/** Counts navigations, so that a slow page does not replace a later one. */
let navigation = 0;

/** @param {boolean} isOpen */
function setMenu(isOpen) {
  menu.ariaExpanded = String(isOpen);
}

/** @param {KeyboardEvent} event */
function closeMenuOnEscape({ key }) {
  if (key !== "Escape" || menu.ariaExpanded !== "true") return;
  setMenu(false);
  menu.focus();
}

function leavePage() {
  setMenu(false);
  navigation += 1;
  document.querySelectorAll("dialog").forEach((dialog) => dialog.close());
  stopPage?.();
  stopPage = undefined;
}

/** @param {Session} user */
function showShell(user) {
  const entries = Object.entries(ROUTES).filter(([, page]) => page.icon && (user.accessKeyId === null || page.forKeys));
  const links = (/** @type {boolean} */ isAdvanced) =>
    entries
      .filter(([, page]) => Boolean(page.isAdvanced) === isAdvanced)
      .map(([name, page]) =>
        h("a", { href: `#/${name}`, onclick: () => setMenu(false) }, page.icon && icon(page.icon), page.title),
      );
  replace(nav, links(false), h("details", {}, h("summary", {}, "More"), h("div", {}, links(true))));
  // The cookie is gone even if the gateway could not revoke the session.
  const signOut = () => ask("session", "DELETE").finally(start);
  const account = h(
    "div",
    { class: "account" },
    h(
      "div",
      { class: "grow" },
      h("span", {}, user.name || user.accessKeyId),
      h("small", {}, `Version ${user.version}`),
    ),
    iconButton("signOut", "Sign out", signOut),
  );
  const skip = h("a", { class: "skip", href: "#main" }, "Skip to content");
  skip.addEventListener("click", (event) => {
    event.preventDefault();
    main.focus();
  });
  const sidebar = h(
    "header",
    { class: "sidebar", onkeydown: closeMenuOnEscape },
    skip,
    h("a", { class: "brand", href: "#/" }, logo(), "Hayloft"),
    menu,
    nav,
    account,
  );
  replace(app, h("div", { class: "shell" }, sidebar, h("div", {}, banner, main)));
  stopHealth?.();
  stopHealth = user.accessKeyId === null ? watchHealth() : undefined;
}

/** Shows the page that the address names. */
async function route() {
  if (!session?.signedIn) return;
  const [address = "", ...query] = location.hash.split("?");
  const [, name = "", ...segments] = address.split("/");
  const isKey = session.accessKeyId !== null;
  const page = Object.hasOwn(ROUTES, name) ? ROUTES[name] : undefined;
  if (!page || (isKey && !page.forKeys)) {
    location.replace(isKey ? "#/buckets" : "#/");
    return;
  }
  leavePage();
  const current = navigation;
  for (const link of nav.querySelectorAll("a")) {
    link.ariaCurrent = link.hash === `#/${page.under ?? name}` ? "page" : null;
    if (link.ariaCurrent) link.closest("details")?.toggleAttribute("open", true);
  }
  replace(main, loading());
  main.focus({ preventScroll: true });
  scrollTo(0, 0);
  try {
    const path = segments.map(decodeURIComponent);
    document.title = `${path.findLast(Boolean) ?? page.title} – Hayloft`;
    const content = h("div", { class: "page" });
    const stop = await page.show(content, session, path, new URLSearchParams(query.join("?")));
    if (current !== navigation) return stop?.();
    stopPage = stop;
    replace(main, content);
  } catch (error) {
    if (current !== navigation) return;
    replace(main, h("div", { class: "page" }, pageHeader(page.title), failure(error, route)));
    if (error instanceof Refused && error.status === 0) {
      const timer = setTimeout(route, RETRY_DELAY);
      stopPage = () => clearTimeout(timer);
    }
  }
}

/**
 * @param {Session} user
 * @param {string} [reason] why the user must sign in again
 */
function signIn(user, reason) {
  leavePage();
  stopHealth?.();
  localStorage.removeItem(SIGNED_IN_HINT);
  showSignIn(app, user, reason, start);
}

/** Uses the sign-in link in the address, if there is one. Returns why it was refused. */
async function followLink() {
  if (!location.hash.startsWith(LINK_PREFIX)) return undefined;
  const link = location.hash.slice(LINK_PREFIX.length);
  history.replaceState(null, "", "#/");
  window.early.clear();
  return ask("session", "POST", { link }).then(() => undefined, messageOf);
}

async function start() {
  const refusal = await followLink();
  /** @type {Session} */
  const user = await ask("session");
  session = user;
  Object.assign(installation, { isPackage: user.isPackage, commandPrefix: user.commandPrefix });
  if (user.signedIn) {
    localStorage.setItem(SIGNED_IN_HINT, "yes");
    showShell(user);
    await route();
  } else {
    signIn(user, refusal);
  }
  window.early.clear();
}

addEventListener("hashchange", ({ oldURL, newURL }) => {
  const [before, after] = [oldURL, newURL].map((url) => new URL(url).hash.split("?")[0] ?? "");
  const isHandledByPage = before === after && ROUTES[after?.split("/")[1] ?? ""]?.ownsQuery;
  if (after?.startsWith(LINK_PREFIX)) location.reload();
  else if (!isHandledByPage) route();
});
addEventListener("signed-out", () => {
  if (!session?.signedIn) return;
  session.signedIn = false;
  signIn(session, "Your session has ended. Sign in again.");
});
addEventListener("beforeunload", (event) => {
  if (uploads.isBusy()) event.preventDefault();
});
start().catch((error) =>
  replace(
    app,
    h(
      "main",
      { class: "sign-in" },
      failure(error, () => location.reload()),
    ),
  ),
);
