//! Keeps the warnings that the gateway returns for a change until they are shown, so that no command can drop one.
//!
//! A command may show a warning in its own output. Every other one goes to standard error, at the latest when the client is dropped.

use hayloft_common::errln;
use hayloft_common::terminal::printable;
use hayloft_proto::admin::Endpoint;
use parking_lot::Mutex;
use serde_json::Value;

/// The fields of a response that hold one warning, or a list of them.
const FIELDS: [&str; 4] = ["/warning", "/warnings", "/layout/warnings", "/newLayout/warnings"];
/// Each of these describes the whole layout, so its warnings replace those of the one before.
const LAYOUT_ENDPOINTS: [Endpoint; 5] = [
    Endpoint::UpdateClusterLayout,
    Endpoint::PreviewClusterLayoutChanges,
    Endpoint::ApplyClusterLayout,
    Endpoint::RevertClusterLayout,
    Endpoint::CancelClusterLayoutChange,
];
/// These return a page of results with a warning for each object. Their commands merge and count those.
const PAGED_ENDPOINTS: [Endpoint; 4] = [
    Endpoint::ExportObjects,
    Endpoint::RestoreObjects,
    Endpoint::VerifyBucketOrigin,
    Endpoint::VerifyReplica,
];

struct Warning {
    text: String,
    is_about_layout: bool,
    is_shown: bool,
}

#[derive(Default)]
pub(crate) struct Warnings(Mutex<Vec<Warning>>);

impl Warnings {
    pub(super) fn record(&self, endpoint: Endpoint, response: &Value) {
        if PAGED_ENDPOINTS.contains(&endpoint) {
            return;
        }
        let (mut all, is_about_layout) = (self.0.lock(), LAYOUT_ENDPOINTS.contains(&endpoint));
        all.retain(|earlier| earlier.is_shown || !(is_about_layout && earlier.is_about_layout));
        let in_message = strings(response, "/message").filter_map(|line| line.strip_prefix("Warning: "));
        for text in FIELDS.into_iter().flat_map(|field| strings(response, field)).chain(in_message) {
            let text = printable(text).into_owned();
            if all.iter().all(|earlier| earlier.text != text) {
                all.push(Warning { text, is_about_layout, is_shown: false });
            }
        }
    }

    /// Records that the command prints `output`.
    pub(crate) fn mark_shown_in(&self, output: &str) {
        for warning in self.0.lock().iter_mut() {
            warning.is_shown |= output.contains(&warning.text);
        }
    }

    pub(crate) fn print_unshown(&self) {
        for text in self.take_unshown() {
            errln!("hayloft: warning: {text}");
        }
    }

    fn take_unshown(&self) -> Vec<String> {
        let take = |warning: &mut Warning| {
            (!std::mem::replace(&mut warning.is_shown, true)).then(|| warning.text.clone())
        };
        self.0.lock().iter_mut().filter_map(take).collect()
    }
}

impl Drop for Warnings {
    fn drop(&mut self) {
        self.print_unshown();
    }
}

/// The string at `pointer`, or those of the array there.
fn strings<'a>(response: &'a Value, pointer: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let values = response.pointer(pointer).map_or(&[][..], |value| match value {
        Value::Array(values) => values,
        value => std::slice::from_ref(value),
    });
    values.iter().filter_map(Value::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn every_warning_that_a_command_leaves_out_is_printed_once() {
        let warnings = Warnings::default();
        warnings.record(Endpoint::SetBucketOrigin, &json!({"warnings": ["first bucket", "in the output"]}));
        warnings.record(Endpoint::SetBucketOrigin, &json!({"warnings": ["second bucket", "first bucket"]}));
        warnings.record(Endpoint::RemoveMachine, &json!({"warning": "a machine"}));
        warnings.record(Endpoint::UpdateClusterLayout, &json!({"warnings": ["outdated"]}));
        let applied = json!({"message": ["A detail.", "Warning: uneven"], "layout": {"warnings": ["small"]}});
        warnings.record(Endpoint::ApplyClusterLayout, &applied);
        warnings.mark_shown_in("Done.\nWarning: in the output\n");
        assert_eq!(
            warnings.take_unshown(),
            ["first bucket", "second bucket", "a machine", "small", "uneven"]
        );
        assert!(warnings.take_unshown().is_empty());
    }
}
