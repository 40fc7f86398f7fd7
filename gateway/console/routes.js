// The pages of the console, in the order of the navigation. An address is `#/NAME/SEGMENT/...?QUERY`.

import { showBuckets } from "./buckets.js";
import { showCluster } from "./cluster.js";
import { showRecentlyDeleted } from "./deleted.js";
import { showEncryption } from "./encryption.js";
import { showEvents } from "./events.js";
import { showK2v } from "./k2v.js";
import { showKeys } from "./keys.js";
import { showLayout } from "./layout.js";
import { showManual } from "./manual/page.js";
import { showObjects } from "./objects.js";
import { showOverview } from "./overview.js";
import { showPast } from "./past.js";
import { showPlan } from "./plan.js";
import { showSettings } from "./settings.js";
import { showTargets } from "./targets.js";
import { showTokens } from "./tokens.js";
import { showWork } from "./work.js";

/**
 * @typedef {object} Route
 * @property {string} title
 * @property {import("./app.js").Page} show
 * @property {import("./icons.js").IconName} [icon] a page with an icon has an entry in the navigation
 * @property {boolean} [isAdvanced] that entry is under "More"
 * @property {string} [under] for other pages, the entry to highlight
 * @property {boolean} [forKeys] also open to users who signed in with an access key
 * @property {boolean} [ownsQuery] the page follows changes of the query itself, and is not shown anew for them
 */

/** @type {Record<string, Route>} */
export const ROUTES = {
  "": { title: "Overview", show: showOverview, icon: "overview" },
  buckets: { title: "Buckets", show: showBuckets, icon: "bucket", forKeys: true },
  objects: { title: "Objects", show: showObjects, under: "buckets", forKeys: true, ownsQuery: true },
  past: { title: "Earlier state", show: showPast, under: "buckets" },
  deleted: { title: "Recently deleted", show: showRecentlyDeleted, under: "buckets" },
  settings: { title: "Bucket", show: showSettings, under: "buckets" },
  k2v: { title: "K2V", show: showK2v, icon: "k2v", isAdvanced: true, forKeys: true },
  targets: { title: "Targets", show: showTargets, icon: "send" },
  keys: { title: "Keys", show: showKeys, icon: "key" },
  tokens: { title: "Tokens", show: showTokens, icon: "token", isAdvanced: true },
  cluster: { title: "Nodes", show: showCluster, icon: "node" },
  layout: { title: "Layout", show: showLayout, icon: "layout", isAdvanced: true },
  plan: { title: "Plan", show: showPlan, icon: "plan", isAdvanced: true },
  encryption: { title: "Encryption", show: showEncryption, icon: "lock", isAdvanced: true },
  work: { title: "Workers", show: showWork, icon: "work", isAdvanced: true },
  events: { title: "Events", show: showEvents, icon: "events" },
  manual: { title: "Manual", show: showManual, icon: "manual", forKeys: true },
};
