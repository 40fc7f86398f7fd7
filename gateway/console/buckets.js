// All buckets, with what they hold.

import { tags } from "./access.js";
import { act, place as at, read, s3, textOf, xmlOf } from "./api.js";
import { ask, button, h, input, meter, say, table } from "./dom.js";
import { count, moment, size } from "./format.js";

/** Buckets that are shown at once. */
const PAGE = 100;

/**
 * @typedef {object} Bucket
 * @property {string} id
 * @property {string} created
 * @property {string[]} globalAliases
 * @property {{accessKeyId: string, alias: string}[]} localAliases
 * @property {import("./access.js").Properties} [access]
 * @property {{objects: number, bytes: number, quotas: {maxSize: number | null, maxObjects: number | null}}} [size]
 */

/** @param {string} bucket */
export function linkTo(bucket, prefix = "") {
  return `#/objects/${encodeURIComponent(bucket)}/${prefix.split("/").map(encodeURIComponent).join("/")}`;
}

/** @param {Bucket} bucket */
function nameOf(bucket) {
  return bucket.globalAliases[0] ?? bucket.localAliases[0]?.alias ?? bucket.id;
}

/** @param {Bucket} bucket */
function sizeCells(bucket) {
  if (!bucket.size) return ["…", "…"];
  const { objects, bytes, quotas } = bucket.size;
  const room = quotas.maxSize ? meter(bytes, quotas.maxSize, `Used of the limit of ${nameOf(bucket)}`) : null;
  return [objects.toLocaleString("en"), [size(bytes), quotas.maxSize ? ` of ${size(quotas.maxSize)}` : "", room]];
}

function create() {
  ask({
    title: "New bucket",
    fields: [{ name: "name", label: "Name", required: true, hint: "3 to 63 small letters, digits, dots and hyphens." }],
    action: "Make it",
  }, async ({ name = "" }) => {
    await act("CreateBucket", { globalAlias: name.trim() });
    say(`Bucket ${name} is made.`);
    location.hash = `#/settings/${encodeURIComponent(name.trim())}`;
  });
}

/**
 * The buckets of who signed in with an access key.
 * @param {HTMLElement} place
 */
async function showOwn(place) {
  const xml = await xmlOf(await s3("GET", at("", "").replace("s3//", "s3/")));
  const rows = [...xml.querySelectorAll("Bucket")].map((bucket) => {
    const name = textOf(bucket, "Name");
    return [h("a", { href: linkTo(name) }, name), moment(textOf(bucket, "CreationDate"))];
  });
  place.append(h("h1", {}, "Buckets"), rows.length ? table("Buckets", ["Name", "Made"], rows) : h("p", {}, "This key may use no bucket."));
}

/** @type {import("./app.js").Page} */
export async function showBuckets(place, session) {
  if (session.accessKeyId) {
    await showOwn(place);
    return;
  }
  const [all, sized] = await Promise.all([read("ListBuckets", { access: "true" }), read("ListBuckets", { sizes: "true", limit: String(PAGE) })]);
  /** @type {Map<string, Bucket>} */
  const known = new Map();
  for (const bucket of [...all, ...sized]) known.set(bucket.id, { ...known.get(bucket.id), ...bucket });
  const buckets = [...known.values()].sort((a, b) => nameOf(a).localeCompare(nameOf(b)));
  let most = PAGE;
  const list = h("div");
  const filter = input({ name: "filter", label: "Find a bucket", type: "search" });
  const words = /** @type {HTMLInputElement} */ (filter.querySelector("input"));
  const draw = () => {
    const found = buckets.filter((bucket) => nameOf(bucket).includes(words.value.trim().toLowerCase()));
    const rows = found.slice(0, most).map((bucket) => {
      const name = nameOf(bucket);
      return [
        session.mayBrowse && bucket.globalAliases.length ? h("a", { href: linkTo(name) }, name) : name,
        tags(bucket.access),
        ...sizeCells(bucket),
        moment(bucket.created),
        h("a", { class: "button quiet", href: `#/settings/${encodeURIComponent(bucket.id)}`, "aria-label": `Settings of ${name}` }, "Settings"),
      ];
    });
    const more = button(`Show more of ${count(found.length, "bucket")}`, () => {
      most += PAGE;
      draw();
    });
    list.replaceChildren(
      found.length ? table("Buckets", ["Name", "Properties", ">Objects", ">Size", "Created", ""], rows) : h("p", {}, buckets.length ? "No bucket has such a name." : "There are no buckets yet."),
      found.length > most ? more : "",
    );
    complete(found.slice(0, most));
  };
  /** @param {Bucket[]} shown */
  const complete = async (shown) => {
    const lacks = shown.filter((bucket) => !bucket.size).slice(0, PAGE);
    if (lacks.length === 0) return;
    /** @type {Bucket[]} */
    const found = await read("ListBuckets", { sizes: "true", ids: lacks.map((bucket) => bucket.id).join(",") }).catch(() => []);
    const sizes = new Map(found.map((bucket) => [bucket.id, bucket.size]));
    for (const bucket of lacks) bucket.size = sizes.get(bucket.id);
    // One that was deleted meanwhile is not asked for again and again.
    if (lacks.some((bucket) => bucket.size)) draw();
  };
  words.addEventListener("input", draw);
  draw();
  place.append(h("div", { class: "row" }, h("h1", {}, "Buckets"), button("New bucket", create, "main")), buckets.length > 10 ? filter : "", list);
}
