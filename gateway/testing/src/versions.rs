//! Versioned buckets: enabling versioning, listing all versions, and deleting one.

use hayloft_common::schema::setting::{self, Setting as _, Versioning, VersioningStatus};
use hayloft_gateway_data::{
    Bucket, Deletion, Gateway, ListVersions, Listed, VersionEntry, VersionName, VersionStart,
};

pub async fn keep(gateway: &Gateway, bucket: &Bucket, status: VersioningStatus) {
    let document = setting::encode(&Versioning { status, mfa_delete: None }).unwrap();
    gateway.control.set_setting(bucket.id(), Versioning::NUMBER, Some(document)).await.unwrap();
    gateway.objects.on_versioning_enabled(bucket).await.unwrap();
}

pub async fn list(gateway: &Gateway, bucket: &Bucket, max: usize) -> Vec<VersionEntry> {
    let (mut all, mut start) = (Vec::new(), VersionStart::Beginning);
    loop {
        let list = ListVersions { max, start, ..ListVersions::default() };
        let page = gateway.objects.list_versions(bucket, list).await.unwrap();
        assert!(page.entries.len() <= max);
        all.extend(page.entries.into_iter().map(|entry| match entry {
            Listed::Entry(entry) => entry,
            Listed::Prefix(prefix) => panic!("{prefix}"),
        }));
        if page.next.is_none() {
            return all;
        }
        let last = all.last().unwrap();
        start = VersionStart::After(last.key.clone(), last.name);
    }
}

pub fn deletion(key: &str, version: Option<VersionName>) -> Deletion {
    Deletion { key: key.to_owned(), version, ..Deletion::default() }
}
