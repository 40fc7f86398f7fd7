//! The files that are built into the program for the console. To add one, add its name here.

/// Pairs each file name with the file's text.
macro_rules! embed {
    ($directory:literal: $($name:literal)*) => {
        &[$(($name, include_str!(concat!($directory, $name))),)*]
    };
}

pub(super) const INDEX: &str = include_str!("../../../console/index.html");

/// Style sheets, in the order in which they apply, and scripts.
pub(super) const ASSETS: &[(&str, &str)] = embed! {
    "../../../console/":
    "styles/base.css" "styles/components.css" "styles/forms.css" "styles/shell.css" "styles/access.css"
    "styles/buckets.css" "styles/cluster.css" "styles/manual.css" "styles/objects.css" "styles/overview.css"
    "styles/plan.css"
    "access.js" "activity.js" "api.js" "app.js" "bandwidth.js" "breadcrumbs.js" "bucket-access.js" "bucket-documents.js" "bucket-feed.js"
    "bucket-frame.js" "bucket-model.js"
    "bucket-new.js" "bucket-rules.js" "bucket-versioning.js" "bucket-website.js" "buckets.js" "clients.js"
    "cluster.js" "deleted.js" "dom.js" "editor.js" "encryption.js" "events.js" "expiry.js" "file-types.js" "folder.js" "format.js"
    "health.js" "icons.js" "installation.js" "json.js" "k2v-api.js" "k2v-item.js" "k2v-value.js" "k2v.js" "key-trusts.js" "key.js" "keys.js"
    "layout.js" "links.js" "machine-add.js" "machines.js" "manual/markdown.js" "manual/page.js"
    "migration.js" "nodes.js" "object-actions.js"
    "object-list.js" "objects.js" "overview.js" "overview/chart.js" "overview/map.js" "overview/space.js"
    "overview/summary.js" "overview/traffic.js" "pager.js" "past.js" "plan.js" "plan/chart.js" "plan/sites.js"
    "policy.js" "preview.js" "progress.js" "recovery-points.js" "restore.js" "routes.js" "rules.js"
    "settings.js" "sign-in.js" "targets.js" "thumbnails.js" "tokens.js" "ui.js" "upload-sources.js" "upload.js"
    "versions.js" "work.js"
};

/// The pages of the manual, which the console renders.
pub(super) const MANUAL: &[(&str, &str)] = embed! {
    "../../../../deploy/docs/":
    "README.md" "access-control.md" "admin-api.md" "applications.md" "backups.md" "bandwidth.md" "comparison.md" "configuration.md"
    "console.md" "containers.md" "contributing.md" "disaster-recovery.md" "disks.md" "emergencies.md" "encryption.md" "erasure-coding.md"
    "extract.md" "gateways.md" "hardware.md" "hosting.md" "households.md" "installation.md"
    "k2v.md" "kubernetes.md" "layout.md" "limits.md" "locks.md" "migration.md" "monitoring.md" "networking.md"
    "notifications.md" "offline-reads.md" "planning.md" "providers.md" "provisioning.md" "proxies.md" "recipes.md" "recovery-points.md"
    "replication.md" "restore.md"
    "reference/admin-api.md" "reference/cli.md" "reference/configuration.md" "reference/metrics.md" "s3.md"
    "security.md" "several-disks.md" "space.md" "tls.md" "troubleshooting.md" "upgrading.md" "witness.md"
    "guide/applications.md" "guide/emergencies.md" "guide/first-bucket.md" "guide/gateways.md" "guide/monitoring.md"
    "guide/space.md" "guide/three-homes.md" "guide/upgrading.md"
};
