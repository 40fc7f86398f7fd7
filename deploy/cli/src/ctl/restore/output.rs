//! What `hayloft bucket restore` prints: the changes, who can read them, how to undo them, and what is still missing.

use super::{MAX_EXAMPLES, RestoreOptions};
use crate::ctl::find::bucket_label;
use crate::ctl::report::{Report, format_secs};
use crate::ctl::table::{Table, printable};
use hayloft_common::config::size::human_size;
use hayloft_common::date::{read_iso, write_iso};
use hayloft_common::text::shell_word;
use hayloft_proto::admin::{BucketInfo, DeletedObjects, RestoreAction, RestoredObjects};
use std::fmt::Write as _;

const MAX_GROUPS: usize = 30;

impl RestoreOptions {
    pub(super) fn report(
        &self,
        bucket: Option<&BucketInfo>,
        total: &RestoredObjects,
    ) -> anyhow::Result<Report> {
        let RestoredObjects { restored, removed, replaced, kept, .. } = *total;
        let mut text = format!(
            "Bucket {}\n{}",
            bucket.map_or_else(|| printable(&self.bucket).into_owned(), bucket_label),
            self.heading(total)
        );
        if let Some(name) = total
            .destination
            .as_ref()
            .filter(|name| self.to_bucket.is_some() || bucket.is_none() && **name != self.bucket)
        {
            writeln!(text, "Into the bucket {}.", printable(name))?;
        }
        text += &groups(total);
        for example in &total.examples {
            let action = match example.action {
                RestoreAction::Create => "restore",
                RestoreAction::Replace => "replace",
                RestoreAction::Delete => "delete ",
            };
            writeln!(text, "  {action}  {}", printable(&example.key))?;
        }
        if total.examples.len() == MAX_EXAMPLES && restored + removed > MAX_EXAMPLES as u64 {
            writeln!(text, "  and {} more", restored + removed - MAX_EXAMPLES as u64)?;
        }
        for failure in &total.failed {
            writeln!(text, "  NOT RESTORED  {}: {}", printable(&failure.key), printable(&failure.reason))?;
        }
        match (self.yes, restored + removed) {
            (_, 0) if total.is_recreated => {
                text += "It had no such objects at that time: restore an earlier one to get them.\n";
            }
            (_, 0) if !total.granted.is_empty() => text += "Only the bucket's access settings change.\n",
            (false, 0) => text += "Nothing to restore: 0 objects would change.\n",
            (true, 0) if total.failed.is_empty() => text += "Nothing to restore: 0 objects would change.\n",
            (true, _) => writeln!(text, "Restored {restored} objects and deleted {removed} newer ones.")?,
            (false, _) => {
                writeln!(text, "Would restore {restored} objects and delete {removed} newer ones.")?;
            }
        }
        if let Some(unchanged) = total.unchanged.filter(|unchanged| restored + kept + unchanged > 0) {
            let size = human_size(total.bytes);
            writeln!(
                text,
                "Size: {size}. Replacing newer content: {replaced}. Newer and kept: {kept}. Unchanged: {unchanged}."
            )?;
        }
        let changes_bucket = total.is_recreated || !total.granted.is_empty();
        if self.undo.is_none() && (restored > 0 || changes_bucket || !total.withheld.is_empty()) {
            text += &access(total);
        }
        if !self.yes && (restored + removed > 0 || changes_bucket) {
            text += "Nothing was changed: repeat the command with --yes to do it.\n";
        }
        if let Some(command) =
            self.undo_command(total, removed > 0).filter(|_| self.yes && restored + removed > 0)
        {
            writeln!(text, "To undo this: {}", printable(&command))?;
        }
        text += &self.left_out(total);
        if self.undo.is_none() {
            text += &hints(bucket, total);
        }
        let is_empty_bucket = changes_bucket && self.prefix.is_empty() && self.key.is_none();
        // The preview of a wrong time has found the objects, and names a better one.
        let has_advice =
            !self.yes && (total.still_deleted.is_some() || total.deleted_earlier + total.only_in_points > 0);
        let refusal = if !total.failed.is_empty() {
            Some(format!("{} objects were not restored. The reason is given for each", total.failed.len()))
        } else if let Some(id) = self.undo.filter(|_| restored + removed == 0) {
            Some(format!(
                "nothing that the restore {id} has written is still there: it was undone already, or the ID or the bucket is wrong"
            ))
        } else if restored + removed == 0 && total.unchanged == Some(0) && !is_empty_bucket && !has_advice {
            let cause = if total.deleted_earlier + total.only_in_points > 0 {
                "the matching objects did not exist at that time"
            } else if total.is_of_missing && kept == 0 {
                "no earlier object matches: check the spelling of the prefix or key, and any warning above"
            } else if kept > 0 {
                "the matching objects were last written before the requested time: give --at a time before they were overwritten"
            } else {
                "no earlier object matches: check the time, and the spelling of the prefix or key"
            };
            Some(format!("nothing was restored, because {cause}"))
        } else {
            None
        };
        let mut json = serde_json::to_value(total)?;
        // Scripts for release 0.4 get the object that they know.
        if let Some(fields) =
            json.as_object_mut().filter(|_| total.points.is_none() && total.failed.is_empty())
        {
            fields.retain(|name, _| ["restored", "removed", "at", "stillDeleted"].contains(&name.as_str()));
        }
        Ok(Report { json, text, refusal })
    }

    /// The command line up to the options that choose a time.
    fn command(&self, bucket: &str) -> String {
        let selection = match &self.key {
            Some(key) => format!(" --object={}", shell_word(key)),
            None if self.prefix.is_empty() => String::new(),
            None => format!(" --prefix={}", shell_word(&self.prefix)),
        };
        format!("hayloft bucket restore {}{selection}", shell_word(bucket))
    }

    pub(super) fn undo_command(&self, total: &RestoredObjects, may_have_deleted: bool) -> Option<String> {
        let command =
            self.command(total.destination.as_ref().or(self.to_bucket.as_ref()).unwrap_or(&self.bucket));
        let Some(id) = &total.restore_id else {
            // A cluster with members before 0.6 can only go back in time. That reverts later writes too, so it is previewed.
            return total.undo_at.as_ref().map(|at| format!("{command} --at {at} --exact"));
        };
        // An undo has deleted what was written after the epoch, whatever its time says.
        let at = if self.undo.is_some() { Some("1970-01-01") } else { total.at.as_deref() };
        let deletions = at.filter(|_| may_have_deleted).map_or_default(|at| format!(" --at {at} --exact"));
        Some(format!("{command} --undo {id}{deletions} --yes"))
    }

    fn heading(&self, total: &RestoredObjects) -> String {
        let text = match (self.undo, total.at.as_ref().zip(total.age_secs)) {
            (Some(id), _) => return format!("Undoing the restore {id}.\n"),
            _ if total.is_of_missing => {
                let since = match (&self.since, &self.at) {
                    (Some(since), _) => format!(" since {}", printable(since)),
                    (None, Some(_)) => " in the last two days".to_owned(),
                    (None, None) => String::new(),
                };
                format!("What went missing{since}, each in its last state. Nothing that exists is changed.\n")
            }
            (_, Some((at, age))) => format!("As of {at}, {} ago.\n{}", format_secs(age), sources(total)),
            (_, None) => sources(total),
        };
        text + match (
            total.is_recreated,
            total.points.as_ref().is_some_and(|points| points.is_deleted_bucket),
        ) {
            (true, _) => {
                "The bucket was deleted. A restore creates it again, with its settings and its keys' rights.\n"
            }
            (false, true) => {
                "At that time, this name belonged to a bucket that was deleted since. Its objects are used, but not its settings.\n"
            }
            (false, false) => "",
        }
    }

    /// Says what the restore has not brought back, and how to get it.
    fn left_out(&self, total: &RestoredObjects) -> String {
        let mut text = String::new();
        if total.deleted_earlier > 0 {
            let command = printable(&self.command(&self.bucket)).into_owned();
            let _ = writeln!(
                text,
                "{} more objects were deleted earlier. To see them: {command}",
                total.deleted_earlier
            );
        }
        if total.only_in_points > 0 {
            let count = total.only_in_points;
            let _ = writeln!(
                text,
                "Recovery points have {count} objects whose versions were deleted for good. Add --from-points to restore them too."
            );
        }
        let point = total
            .points
            .as_ref()
            .and_then(|points| points.used.last())
            .filter(|point| Some(*point) < total.at.as_ref());
        if let Some(point) = point.filter(|_| total.kept > 0 && !total.has_versions && self.undo.is_none()) {
            let option = if self.exact { " --exact" } else { "" };
            let _ = writeln!(
                text,
                "{} objects were written after the recovery point, and are kept. If the damage began earlier, use --at {point}{option}.",
                total.kept
            );
        }
        if total.is_of_missing && total.restored == 0 && total.kept > 0 {
            text += "Some objects were overwritten. To get their earlier content, give --at a time before that, such as --at 2h.\n";
        }
        text
    }
}

/// The missing objects by day and folder, the most recent first.
fn groups(total: &RestoredObjects) -> String {
    let mut table = Table::new(&["Deleted (UTC)", "Folder", ">Objects", ">Size"]);
    let mut groups: Vec<_> = total.groups.iter().collect();
    groups.sort_by(|a, b| b.day.cmp(&a.day).then(b.count.cmp(&a.count)));
    for group in groups.iter().take(MAX_GROUPS) {
        let folder = if group.folder.is_empty() { "(top level)" } else { &group.folder };
        table.row([group.day.clone(), folder.to_owned(), group.count.to_string(), human_size(group.bytes)]);
    }
    let more = groups
        .len()
        .checked_sub(MAX_GROUPS + 1)
        .map(|more| format!("and {} more. Narrow this down with --prefix or --since.\n", more + 1));
    table.or_if_empty("") + &more.unwrap_or_default()
}

fn access(total: &RestoredObjects) -> String {
    let readers = total.readers.as_ref().map(|readers| match &readers[..] {
        [] => "Readable by: no key yet. Allow one with `hayloft bucket allow`.\n".to_owned(),
        readers => format!("Readable by: {}.\n", printable(&readers.join(", "))),
    });
    let mut text = readers.unwrap_or_default();
    if !total.withheld.is_empty() {
        let _ = writeln!(
            text,
            "Not restored, because they grant access: {}. Add --with-access to restore them.",
            total.withheld.join(", ")
        );
    }
    if !total.granted.is_empty() {
        let _ = writeln!(text, "Access that returns, and that an undo leaves: {}.", total.granted.join(", "));
    }
    if total.with_acl > 0 {
        let _ = writeln!(text, "{} objects get their ACLs back, which can make them public.", total.with_acl);
    }
    if total.without_acl > 0 {
        let _ = writeln!(
            text,
            "{} objects are restored without their ACLs. To get those too, undo this, and add --with-access.",
            total.without_acl
        );
    }
    text
}

/// Says from which time the objects are.
fn sources(total: &RestoredObjects) -> String {
    let points = total.points.clone().unwrap_or_default();
    let versions =
        total.at.as_ref().filter(|_| total.has_versions).map(|at| format!("its versions as of {at}"));
    let used = match &points.used[..] {
        [] => None,
        [only] => Some(format!("the recovery point of {only}")),
        [first, .., last] => Some(format!("the recovery points of {first} to {last}")),
    };
    versions
        .into_iter()
        .chain(used)
        .reduce(|a, b| format!("{a}, and {b}"))
        .map_or_default(|all| format!("From {all}.\n"))
}

/// Explains why objects were not restored, and names other times.
fn hints(bucket: Option<&BucketInfo>, total: &RestoredObjects) -> String {
    let Some(at) = &total.at else { return String::new() };
    let (points, mut text) = (total.points.clone().unwrap_or_default(), String::new());
    if let Some(bucket) =
        bucket.filter(|bucket| points.used.is_empty() && read_iso(at) < read_iso(&bucket.created))
    {
        text = format!("The bucket was created at {}, after the requested time {at}.\n", bucket.created);
    }
    if total.restored + total.removed == 0
        && !points.available.is_empty()
        && (!total.is_of_missing || total.kept > 0)
    {
        text = format!("{text}Recovery points, as values for --at:\n  {}\n", points.available.join("\n  "));
    }
    let Some(DeletedObjects { count, first, last }) = &total.still_deleted else { return text };
    if total.restored > 0 && last <= at {
        return text;
    }
    let before = write_iso(read_iso(first).unwrap_or_default().saturating_sub(1));
    format!(
        "{text}{count} deleted objects did not exist at {at}. They were deleted between {first} and {last}.\n\
         To restore them, choose a time before their deletion, such as --at {before}\n"
    )
}
