// The Website tab.

import { editDocument } from "./bucket-documents.js";
import { h } from "./dom.js";
import { setting } from "./installation.js";
import { count } from "./format.js";
import { ask, badge, button, card, copyable, empty, facts, manualLink, notice } from "./ui.js";

/**
 * Where a bucket's website is served, or why it is not.
 * @param {import("./app.js").Session} session
 * @param {string} name
 */
export function websiteAddress({ website }, name) {
  if (!website) {
    return notice(
      "warn",
      "This gateway does not serve websites. Set ",
      ...setting("s3_web.bind_addr"),
      ". ",
      manualLink("s3#websites"),
    );
  }
  const domain = website.rootDomain && !name.includes(".") ? `.${website.rootDomain.replace(/^\./, "")}` : "";
  const address = new URL(`${website.scheme}://${name}${domain}:${website.port}/`).href;
  return h(
    "div",
    { class: "field" },
    h("strong", {}, "Website address"),
    copyable(address, "the website address"),
    h(
      "small",
      {},
      "This host name must resolve to a gateway. Behind a reverse proxy, use the proxy's scheme and port.",
    ),
  );
}

/** @param {import("./bucket-model.js").Bucket} bucket */
export function websiteTab(bucket) {
  const site = bucket.info.websiteConfig;
  const redirect = bucket.settings.website?.RedirectAllRequestsTo;
  const fields = [
    {
      name: "index",
      label: "Index document",
      value: site?.indexDocument ?? "index.html",
      required: true,
      hint: "Served for a folder.",
    },
    {
      name: "error",
      label: "Error document",
      value: site?.errorDocument ?? "",
      placeholder: "Optional",
      hint: "Served for a missing page, such as 404.html.",
    },
  ];
  const enable = () =>
    ask(
      { title: "Website", text: "Everyone can then read all objects of this bucket.", fields, action: "Save" },
      ({ index, error }) =>
        bucket.update({ websiteAccess: { enabled: true, indexDocument: index, errorDocument: error || null } }),
    );
  // Only the document: `websiteAccess` would also publish a bucket whose policy allows less.
  const edit = () =>
    ask({ title: "Website", fields, action: "Save" }, ({ index, error }) =>
      bucket.put("website", {
        ...bucket.settings.website,
        IndexDocument: { Suffix: index },
        ErrorDocument: error ? { Key: error } : undefined,
      }),
    );
  const text = ["Serve the objects as a static website. ", manualLink("s3#websites")];
  if (!site) {
    const isBlocked = Boolean(bucket.settings.publicAccessBlock?.BlockPublicPolicy);
    const reason = isBlocked
      ? "The public access block on the Access tab prevents a website."
      : "A website lets everyone read all objects of this bucket.";
    return card(
      "Website",
      { text },
      empty("website", "Not a website", reason, button("Enable website", enable, "main", { disabled: isBlocked })),
    );
  }
  const removal = {
    title: "Disable the website?",
    text: "Its configuration and its public access are removed. The objects stay.",
    action: "Disable",
    kind: "danger",
  };
  const actions = [
    button("Disable", () => ask(removal, () => bucket.update({ websiteAccess: { enabled: false } })), "danger"),
    button("Edit as JSON", () => editDocument(bucket, "website", "Website configuration")),
    !redirect && button("Edit", edit),
  ];
  return card(
    "Website",
    { text, actions },
    facts([
      ["Status", badge("enabled", "good")],
      redirect ? ["Redirects to", redirect.HostName] : ["Index document", h("code", {}, site.indexDocument)],
      !redirect && ["Error document", site.errorDocument ? h("code", {}, site.errorDocument) : "None"],
      site.routingRules && ["Routing", count(site.routingRules.length, "rule")],
    ]),
    !redirect &&
      !bucket.info.access?.public &&
      notice("warn", "Visitors are denied, because no objects are public. Publish them on the Access tab."),
    websiteAddress(bucket.session, bucket.name),
  );
}
