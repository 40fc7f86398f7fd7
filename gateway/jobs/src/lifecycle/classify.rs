//! Classifies each version in a listing as current, noncurrent or an expired delete marker.

use hayloft_gateway_data::VersionEntry;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VersionStatus {
    /// The current version.
    Latest,
    /// A noncurrent version: when it was replaced, and how many noncurrent versions are newer.
    Noncurrent { since_ms: u64, newer: u32 },
    /// A delete marker with no older versions.
    ExpiredDeleteMarker,
}

#[derive(Default)]
pub(super) struct VersionClassifier {
    /// The key and the write time of the previous entry.
    last: Option<(String, u64)>,
    noncurrent: u32,
    /// A delete marker that may still turn out to have older versions.
    marker: Option<VersionEntry>,
}

impl VersionClassifier {
    /// Takes the next entry of a listing. Returns the entries whose status is now known, if a rule can apply to them.
    pub(super) fn observe(&mut self, entry: VersionEntry) -> Vec<(VersionEntry, VersionStatus)> {
        let written = entry.version.modified_ms;
        let replaced = self.last.replace((entry.key.clone(), written)).filter(|(key, _)| *key == entry.key);
        let Some((_, since_ms)) = replaced else {
            self.noncurrent = 0;
            let expired_marker = self.end();
            if entry.version.is_marker() {
                self.marker = Some(entry);
                return expired_marker.into_iter().collect();
            }
            // A key's first entry can be noncurrent if it was overwritten between two pages. Its replacement time is unknown, so leave it
            // for the next round.
            let latest = entry.is_latest.then_some((entry, VersionStatus::Latest));
            return expired_marker.into_iter().chain(latest).collect();
        };
        self.marker = None;
        self.noncurrent += 1;
        vec![(entry, VersionStatus::Noncurrent { since_ms, newer: self.noncurrent - 1 })]
    }

    /// Returns the pending delete marker, once its key has no more entries.
    pub(super) fn end(&mut self) -> Option<(VersionEntry, VersionStatus)> {
        self.marker
            .take()
            .filter(|marker| marker.is_latest)
            .map(|marker| (marker, VersionStatus::ExpiredDeleteMarker))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::id::VersionId;
    use hayloft_common::schema::ObjectVersion;
    use hayloft_common::schema::VersionExtension;
    use hayloft_common::stamp::Stamp;
    use hayloft_gateway_data::VersionName;

    #[test]
    fn a_status_is_known_after_the_next_entry() {
        let entry = |key: &str, modified_ms, is_latest, is_marker: bool| VersionEntry {
            key: key.to_owned(),
            name: VersionName::Null,
            is_latest,
            stamp: Stamp::ZERO,
            version: ObjectVersion {
                id: VersionId([0; 16]),
                modified_ms,
                size: 0,
                etag: if is_marker { String::new() } else { "e".to_owned() },
                checksum: None,
                detail: None,
                extension: VersionExtension::default(),
            },
        };
        let mut classifier = VersionClassifier::default();
        let mut found = Vec::new();
        for (key, written, is_latest, is_marker) in [
            ("a", 9, true, false),
            ("a", 7, false, true),
            ("a", 5, false, false),
            ("b", 8, true, true),
            ("c", 6, true, true),
            ("c", 4, false, false),
            ("d", 1, true, true),
        ] {
            found.extend(classifier.observe(entry(key, written, is_latest, is_marker)));
        }
        found.extend(classifier.end());
        let found: Vec<_> = found.iter().map(|(entry, status)| (entry.key.as_str(), *status)).collect();
        let noncurrent = |since_ms, newer| VersionStatus::Noncurrent { since_ms, newer };
        assert_eq!(
            found,
            [
                ("a", VersionStatus::Latest),
                ("a", noncurrent(9, 0)),
                ("a", noncurrent(7, 1)),
                ("b", VersionStatus::ExpiredDeleteMarker),
                ("c", noncurrent(6, 0)),
                ("d", VersionStatus::ExpiredDeleteMarker),
            ]
        );
    }
}
