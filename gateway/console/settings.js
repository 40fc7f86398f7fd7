// Everything about one bucket but what is in it.

import { act, read } from "./api.js";
import { ask, button, complain, h, input, meter, say, table } from "./dom.js";
import { count, moment, readSize, size } from "./format.js";
import { linkTo } from "./buckets.js";
import { migrationCard } from "./migration.js";
import { rightsText, tags } from "./access.js";

/** Settings with a place of their own on this page. */
const SHOWN = ["versioning", "website", "snapshots"];
const OTHERS = ["policy", "cors", "lifecycle", "object-lock", "publicAccessBlock", "ownershipControls", "acl", "tagging", "requestPayment"];

/**
 * @param {string} title
 * @param {...(import("./dom.js").Child | import("./dom.js").Child[])} content
 */
function section(title, ...content) {
  return h("section", { class: "card" }, h("h2", {}, title), ...content);
}

/** @param {HTMLElement} card */
function wide(card) {
  card.classList.add("wide");
  return card;
}

/** @type {import("./app.js").Page} */
export async function showSettings(place, session, [wanted = ""]) {
  const isId = /^[0-9a-f]{32}$/.test(wanted);
  const content = h("div", { class: "cards" });
  const title = h("h1", {}, wanted);
  const properties = h("p");
  /** @type {any} */
  let info;
  const id = () => ({ id: info.id });

  const reload = async () => {
    info = await read("GetBucketInfo", { ...(isId ? { id: wanted } : { globalAlias: wanted }), access: "true" });
    const name = info.globalAliases[0] ?? info.id;
    title.textContent = name;
    properties.replaceChildren(...tags(info.access));
    const migration = info.hasOrigin ? [migrationCard(name, await read("GetBucketOrigin", id()))] : [];
    content.replaceChildren(...migration, keys(), holds(), names(name), versions(), snapshots(name), web(), others(), end(name));
  };
  const update = async (/** @type {unknown} */ body) => {
    await act("UpdateBucket", body, id());
    await reload();
    say("Saved.");
  };

  const holds = () => {
    const { maxSize, maxObjects } = info.quotas;
    const limit = () => ask({
      title: "Limits",
      fields: [
        { name: "size", label: "Most bytes", value: maxSize ? size(maxSize) : "", placeholder: "500 GB", hint: "Empty: no limit." },
        { name: "objects", label: "Most objects", type: "number", value: maxObjects ?? "", hint: "Empty: no limit." },
      ],
      action: "Save",
    }, async ({ size: text = "", objects }) => {
      const bytes = readSize(text);
      if (text.trim() && bytes === null) throw new Error(`${text} is no size: write 500 GB.`);
      await update({ quotas: { maxSize: bytes, maxObjects: objects ? Number(objects) : null } });
    });
    return section(
      "What it holds",
      h("p", {}, h("strong", {}, size(info.bytes)), ` in ${count(info.objects, "object")}`, info.unfinishedUploads ? `; ${count(info.unfinishedUploads, "unfinished upload")}` : ""),
      maxSize ? h("p", {}, meter(info.bytes, maxSize, "Used of its limit"), ` of at most ${size(maxSize)}`) : null,
      maxObjects ? h("p", {}, `At most ${count(maxObjects, "object")}`) : null,
      h("div", { class: "row" }, button("Limits", limit), session.mayBrowse && info.globalAliases.length ? h("a", { class: "button main", href: linkTo(info.globalAliases[0]) }, "Open") : null),
    );
  };

  const names = (/** @type {string} */ name) => {
    const add = () => ask({ title: "One more name", fields: [{ name: "name", label: "Name", required: true }], action: "Add" }, async ({ name: added = "" }) => {
      await act("AddBucketAlias", { bucketId: info.id, globalAlias: added.trim() });
      await reload();
    });
    const drop = (/** @type {string} */ alias) => async () => {
      await act("RemoveBucketAlias", { bucketId: info.id, globalAlias: alias });
      if (alias === wanted) location.hash = `#/settings/${info.id}`;
      else await reload();
    };
    const rows = info.globalAliases.map((/** @type {string} */ alias) => h("li", {}, alias, " ", info.globalAliases.length > 1 ? button("Remove", drop(alias), "quiet", { "aria-label": `Remove the name ${alias}` }) : null));
    return section("Names", h("ul", {}, rows), button("Add a name", add), h("p", { class: "soft" }, "Id ", h("code", {}, info.id), ", made ", moment(info.created), name ? "" : ""));
  };

  const keys = () => {
    const change = (/** @type {any} */ key) => () => {
      const now = key?.permissions ?? { read: true, write: true, owner: false };
      /** @type {import("./dom.js").Field[]} */
      const fields = [
        { name: "read", label: "Read", type: "checkbox", checked: now.read },
        { name: "write", label: "Write and delete", type: "checkbox", checked: now.write },
        { name: "owner", label: "Own: change its settings, too", type: "checkbox", checked: now.owner },
      ];
      if (!key) fields.unshift({ name: "key", label: "Key", required: true, hint: "Its name or id." });
      ask({ title: key ? `Rights of ${key.name || key.accessKeyId}` : "Grant access", fields, action: "Save" }, async (values) => {
        const accessKeyId = key?.accessKeyId ?? (await read("GetKeyInfo", { search: values.key ?? "" })).accessKeyId;
        const given = { read: "read" in values, write: "write" in values, owner: "owner" in values };
        const taken = { read: !given.read, write: !given.write, owner: !given.owner };
        await act("AllowBucketKey", { bucketId: info.id, accessKeyId, permissions: given });
        await act("DenyBucketKey", { bucketId: info.id, accessKeyId, permissions: taken });
        await reload();
      });
    };
    const { anonymous, otherKeys, error } = info.access;
    /** @type {[string, import("./access.js").Access][]} */
    const groups = [["Anonymous", anonymous], ["Any other key", otherKeys]];
    /** @type {Map<string, any>} */
    const all = new Map();
    for (const key of [...info.keys, ...info.access.keys]) all.set(key.accessKeyId, { ...all.get(key.accessKeyId), ...key });
    const rows = [
      ...groups.filter(([, access]) => access.grants.length).map(([who, access]) => [h("strong", {}, who), "", access.summary, ""]),
      ...[...all.values()].map((key) => [
        [key.name, " ", h("code", { class: "soft" }, key.accessKeyId)],
        rightsText(key.permissions),
        key.summary,
        button("Change", change({ permissions: {}, ...key }), "quiet", { "aria-label": `Change the rights of ${key.name || key.accessKeyId}` }),
      ]),
    ];
    return wide(section(
      "Access",
      error && h("p", { class: "bad" }, `The bucket's settings cannot be read, so all requests fail: ${error}`),
      rows.length ? table("Access", ["Who", "Key rights", "Effective access", ""], rows) : h("p", {}, "No keys."),
      info.access.publicObjectAcls && h("p", { class: "soft" }, "Single objects can grant more through their own ACLs."),
      button("Grant access", change(null)),
    ));
  };

  const versions = () => {
    const state = info.settings?.versioning?.Status;
    const set = (/** @type {string} */ Status) => () => update({ settings: { versioning: { Status } } });
    const { protection, noncurrentDays } = info.access;
    const confirmSuspension = () => ask({
      title: "Suspend versioning of a protected bucket?",
      text: "Its keys can then overwrite or delete new data permanently.",
      action: "Suspend",
      kind: "danger",
    }, set("Suspended"));
    return section(
      "Versions",
      h("p", {}, state === "Enabled" ? "What is replaced or deleted is kept, and can be brought back." : state ? "Earlier versions are kept, new ones are not." : "What is replaced or deleted is gone."),
      protection === "enabled" && h("p", {}, `Protected: keys cannot delete versions.${noncurrentDays ? ` Old versions expire after ${count(noncurrentDays, "day")}.` : ""}`),
      protection === "suspended" && h("p", { class: "warn" }, "Not protected while versioning is suspended: new data can be overwritten or deleted permanently."),
      state === "Enabled" ? button("Suspend versioning", protection === "enabled" ? confirmSuspension : set("Suspended")) : button("Keep versions", set("Enabled"), "main"),
    );
  };

  const snapshots = (/** @type {string} */ name) => {
    const kept = info.settings?.snapshots ?? {};
    const take = () => ask({ title: "Snapshot", text: "The bucket as it is now, under a name. It takes no time and no room.", fields: [{ name: "name", label: "Name", hint: "Empty: the present moment." }], action: "Take it" }, async ({ name: given }) => {
      await act("CreateBucketSnapshot", { bucketId: info.id, ...(given ? { name: given } : {}) });
      await reload();
    });
    const back = (/** @type {string} */ at) => () => ask({
      title: `Go back to ${at}?`,
      text: "Objects become what they were. Nothing that is kept is touched, so this can be taken back, too.",
      fields: [{ name: "prefix", label: "Only what begins with", hint: "Empty: everything." }, { name: "exact", label: "Delete what came later", type: "checkbox" }],
      action: "Go back",
      kind: "danger",
    }, async ({ prefix = "", exact }) => {
      let [after, restored, removed] = /** @type {[string | undefined, number, number]} */ ([undefined, 0, 0]);
      do {
        const done = await act("RestoreObjects", { bucketId: info.id, prefix, at, exact: Boolean(exact), ...(after ? { after } : {}) });
        restored += done.restored;
        removed += done.removed;
        after = done.next;
      } while (after);
      say(`${count(restored, "object")} restored, ${removed} removed.`);
      await reload();
    });
    const drop = (/** @type {string} */ one) => () => ask({ title: `Drop the snapshot ${one}?`, action: "Drop it", kind: "danger" }, async () => {
      await act("DeleteBucketSnapshot", { bucketId: info.id, name: one });
      await reload();
    });
    const rows = (kept.Snapshot ?? []).map((/** @type {any} */ one) => [
      session.mayBrowse ? h("a", { href: linkTo(`${name}@${one.Name}`) }, one.Name) : one.Name,
      moment(one.At),
      h("div", { class: "row" }, button("Go back to it", back(one.Name), "quiet", { "aria-label": `Go back to ${one.Name}` }), button("Drop", drop(one.Name), "quiet", { "aria-label": `Drop ${one.Name}` })),
    ]);
    return section(
      "Snapshots",
      rows.length ? table("Snapshots", ["Name", "Of", ""], rows) : h("p", {}, "None."),
      kept.Schedule ? h("p", {}, `One is taken every ${kept.Schedule.EveryHours} hours; the newest ${kept.Schedule.Keep} are kept.`) : null,
      info.settings?.versioning ? button("Take a snapshot", take) : h("p", { class: "soft" }, "They need a bucket that keeps versions."),
    );
  };

  const web = () => {
    const site = info.websiteConfig;
    const set = () => ask({
      title: "Website",
      text: "Everybody may then read all objects of this bucket.",
      fields: [{ name: "index", label: "Page of a folder", value: site?.indexDocument ?? "index.html", required: true }, { name: "error", label: "Page for what is not there", value: site?.errorDocument ?? "" }],
      action: "Save",
    }, ({ index, error }) => update({ websiteAccess: { enabled: true, indexDocument: index, ...(error ? { errorDocument: error } : {}) } }));
    return section(
      "Website",
      h("p", {}, site ? `Everybody can see it. Folders show ${site.indexDocument}.` : "It is no website."),
      h("div", { class: "row" }, button(site ? "Change" : "Make it a website", set), site ? button("Close it", () => update({ websiteAccess: { enabled: false } }), "danger") : null),
    );
  };

  const others = () => {
    const form = h("form");
    const known = [...new Set([...OTHERS, ...Object.keys(info.settings ?? {}).filter((name) => !SHOWN.includes(name))])];
    const choice = input({ name: "setting", label: "Setting", options: known.map((name) => [name, name + (info.settings?.[name] ? " (set)" : "")]) });
    const text = input({ name: "value", label: "Its value: JSON as the AWS CLI takes it, or S3's XML", type: "area", hint: "Empty: it is not set." });
    const [select, area] = [choice.querySelector("select"), text.querySelector("textarea")];
    const draw = () => {
      const value = info.settings?.[select?.value ?? ""];
      if (area) area.value = value?.Policy ?? (value ? JSON.stringify(value, null, 2) : "");
    };
    select?.addEventListener("change", draw);
    draw();
    form.addEventListener("submit", (event) => {
      event.preventDefault();
      try {
        const typed = area?.value.trim() ?? "";
        const isText = select?.value === "policy" || typed.startsWith("<");
        const value = typed ? (isText ? typed : JSON.parse(typed)) : null;
        update({ settings: { [select?.value ?? ""]: value } }).catch(complain);
      } catch (error) {
        complain(error);
      }
    });
    form.append(choice, text, h("button", { type: "submit" }, "Save"));
    return wide(section("Policy, CORS, lifecycle and more", h("details", {}, h("summary", {}, "Edit"), form)));
  };

  const end = (/** @type {string} */ name) => {
    const drop = () => ask({ title: `Delete ${name}?`, text: "Only an empty bucket can be deleted. Its name is free then.", action: "Delete it", kind: "danger", confirm: name }, async () => {
      await act("DeleteBucket", undefined, id());
      say(`${name} is deleted.`);
      location.hash = "#/buckets";
    });
    return section("Delete", button("Delete this bucket", drop, "danger"));
  };

  await reload();
  place.append(h("nav", { "aria-label": "Above", class: "crumbs" }, h("a", { href: "#/buckets" }, "Buckets")), title, properties, content);
}
