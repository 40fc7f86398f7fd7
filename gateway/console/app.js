// The frame of all pages: who is signed in, where one can go, and which page is shown.

import { ask } from "./api.js";
import { button, complain, h, input } from "./dom.js";
import { showOverview } from "./overview.js";
import { showCluster } from "./cluster.js";
import { showLayout } from "./layout.js";
import { showBuckets } from "./buckets.js";
import { showObjects } from "./objects.js";
import { showSettings } from "./settings.js";
import { showKeys } from "./keys.js";
import { showTokens } from "./tokens.js";
import { showWork } from "./work.js";
import { showEvents } from "./events.js";
import { uploads } from "./upload.js";

/**
 * @typedef {object} Session
 * @property {boolean} signedIn
 * @property {boolean} singleSignOn
 * @property {boolean} isPrivate whether others on the way can't listen
 * @property {string} name
 * @property {string | null} accessKeyId of who signed in with one
 * @property {boolean} mayBrowse
 * @property {{url: string, region: string}} s3
 * @property {string} version
 */

/**
 * A page fills its place, and may give back what ends it.
 * @typedef {(place: HTMLElement, session: Session, path: string[]) => Promise<void | (() => void)>} Page
 */

/** @type {Record<string, {title: string, show: Page, under?: string, forKeys?: boolean}>} */
const PAGES = {
  "": { title: "Overview", show: showOverview },
  cluster: { title: "Cluster", show: showCluster },
  layout: { title: "Layout", show: showLayout, under: "cluster" },
  buckets: { title: "Buckets", show: showBuckets, forKeys: true },
  objects: { title: "Objects", show: showObjects, under: "buckets", forKeys: true },
  settings: { title: "Bucket", show: showSettings, under: "buckets" },
  keys: { title: "Keys", show: showKeys },
  tokens: { title: "Tokens", show: showTokens },
  work: { title: "Work", show: showWork },
  events: { title: "Events", show: showEvents },
};

const app = /** @type {HTMLElement} */ (document.getElementById("app"));
/** @type {Session} */
let session;
/** @type {void | (() => void)} */
let end;
let shown = 0;

/** Tells the page's first script whether it is worth asking for anything before one has signed in. */
const HINT = "hayloft signed in";

function signIn() {
  localStorage.removeItem(HINT);
  /**
   * @param {string} title
   * @param {import("./dom.js").Field[]} fields
   */
  const way = (title, fields) => {
    const error = h("p", { class: "bad", role: "alert" });
    const submit = h("button", { type: "submit", class: "main" }, "Sign in");
    const form = h("form", { class: "card", "aria-label": title }, h("h2", {}, title), fields.map(input), error, submit);
    form.addEventListener("submit", async (event) => {
      event.preventDefault();
      submit.disabled = true;
      try {
        await ask("session", "POST", Object.fromEntries(new FormData(form)));
        await start();
      } catch (failure) {
        error.textContent = failure instanceof Error ? failure.message : String(failure);
      } finally {
        submit.disabled = false;
      }
    });
    return form;
  };
  const operator = way("As an operator", [
    { name: "token", label: "Admin token", type: "password", required: true, hint: "From the gateway's configuration (admin_token), or one that was made for somebody." },
  ]);
  const key = way("With an access key, for its buckets", [
    { name: "accessKeyId", label: "Access key id", type: "username", required: true },
    { name: "secretAccessKey", label: "Secret access key", type: "password", required: true },
  ]);
  app.replaceChildren(
    h(
      "main",
      { class: "sign-in" },
      h("h1", {}, "Hayloft"),
      session.isPrivate ? null : h("p", { class: "warn" }, "This page came without TLS: whoever is on the way can read what you type."),
      session.singleSignOn ? h("p", {}, h("a", { class: "button main", href: "sign-in" }, "Sign in with your account")) : null,
      operator,
      key,
    ),
  );
  document.title = "Hayloft";
  operator.querySelector("input")?.focus();
}

async function signOut() {
  // The cookie is gone even if the gateway could not revoke the session.
  await ask("session", "DELETE").finally(start);
}

/** Shows the page that the address names. */
async function route() {
  if (!session?.signedIn) return;
  const [, name = "", ...rest] = location.hash.split("/");
  const path = rest.map(decodeURIComponent);
  const isKey = session.accessKeyId !== null;
  const page = PAGES[name];
  if (!page || (isKey && !page.forKeys)) {
    location.replace(isKey ? "#/buckets" : "#/");
    return;
  }
  const turn = (shown += 1);
  document.querySelectorAll("dialog").forEach((dialog) => dialog.close());
  end?.();
  end = undefined;
  const main = h("main", { id: "main", tabindex: "-1" });
  const here = page.under ?? name;
  const links = Object.entries(PAGES).filter(([, { under, forKeys }]) => !under && (!isKey || forKeys));
  const nav = h(
    "nav",
    { "aria-label": "Pages" },
    links.map(([link, { title }]) => h("a", { href: `#/${link}`, "aria-current": link === here ? "page" : undefined }, title)),
  );
  const user = h("div", { class: "user" }, h("span", {}, session.name || session.accessKeyId), button("Sign out", signOut, "quiet"));
  const skip = h("a", { class: "skip", href: "#main" }, "Skip to the page");
  skip.addEventListener("click", (event) => {
    event.preventDefault();
    main.focus();
  });
  app.replaceChildren(skip, h("header", {}, h("a", { class: "home", href: "#/" }, "Hayloft"), nav, user), main);
  document.title = `${[...path].reverse().find(Boolean) ?? page.title} – Hayloft`;
  main.focus({ preventScroll: true });
  const wait = setTimeout(() => main.childElementCount || main.append(h("p", { class: "soft" }, "One moment …")), 400);
  try {
    const content = h("div", { class: "page" });
    const ending = await page.show(content, session, path);
    if (turn === shown) {
      main.replaceChildren(content);
      end = ending;
    } else {
      ending?.();
    }
  } catch (error) {
    if (turn !== shown) return;
    main.replaceChildren(
      h("h1", {}, page.title),
      h("p", { class: "bad", role: "alert" }, error instanceof Error ? error.message : String(error)),
      button("Try again", route),
    );
  } finally {
    clearTimeout(wait);
  }
}

async function start() {
  session = await ask("session");
  if (session.signedIn) {
    localStorage.setItem(HINT, "yes");
    await route();
  } else {
    signIn();
  }
  window.early.clear();
}

addEventListener("hashchange", route);
addEventListener("signed-out", () => {
  if (!session?.signedIn) return;
  session.signedIn = false;
  signIn();
});
addEventListener("beforeunload", (event) => {
  if (uploads.isBusy()) event.preventDefault();
});
start().catch(complain);
