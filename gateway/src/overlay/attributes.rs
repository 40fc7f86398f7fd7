//! What an imported version is stored with besides its content: metadata, tags, ACL and lock, and a mark of where it came from.

use super::remote::{RemoteHead, unexpected};
use super::{Origin, Overlay};
use crate::access::ACL;
use crate::control::types::Bucket;
use crate::error::DomainError;
use crate::objects::import::IMPORTED;
use crate::objects::types::TAGS;
use hayloft_common::hash::Hash;
use hayloft_common::schema::setting::{AccessList, ObjectLock};
use hayloft_common::schema::{Headers, Lock};

impl Origin {
    /// The value of the mark for a version that has these headers in the origin. Its digest lets a verification tell a later change
    /// here from one there.
    pub(crate) fn mark(&self, headers: &[(String, String)]) -> String {
        let mut lines: Vec<String> =
            headers.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();
        lines.sort_unstable();
        format!("{} {}", self.id, hex::encode(&Hash::of(lines.concat().as_bytes()).as_bytes()[..8]))
    }

    /// The mark among a version's stored headers, if it was imported from this origin.
    pub(crate) fn mark_in<'a>(&self, headers: &'a [(String, String)]) -> Option<&'a str> {
        let mark = headers.iter().find(|(name, _)| name == IMPORTED).map(|(_, mark)| mark.as_str());
        mark.filter(|mark| mark.starts_with(&self.id))
    }
}

impl Overlay {
    /// The headers to store an imported version with.
    ///
    /// Fails if tags or a lock would be lost, since both can protect the object. An ACL that cannot be read, or that the bucket refuses,
    /// leaves the object private; a verification reports that.
    pub(super) async fn headers_for_import(
        &self,
        bucket: &Bucket,
        origin: &Origin,
        key: &str,
        version: Option<&str>,
        about: &RemoteHead,
    ) -> Result<Headers, DomainError> {
        let tags = async { if about.has_tags { origin.remote.tags(key, version).await } else { Ok(None) } };
        let (tags, acl) = tokio::try_join!(tags, origin.remote.acl(key, version))?;
        let settings = self.control.settings(bucket.id()).await?;
        let mut headers = about.head.headers().to_vec();
        headers.extend(tags.map(|tags| (TAGS.to_owned(), tags)));
        let acl = acl.unwrap_or_default().list;
        if acl != AccessList::PRIVATE && settings.rules()?.takes_acl(&acl).is_ok() {
            headers.push((ACL.to_owned(), acl.to_string()));
        }
        let mark = origin.mark(&headers);
        let lock = lock_here(Lock::of(&headers), settings.get::<ObjectLock>()?, self.env.wall_millis())
            .map_err(|why| {
                unexpected(format!(
                    "{key} is locked there ({why}), but this bucket has no Object Lock. Enable Object Lock on it"
                ))
            })?;
        lock.set(&mut headers);
        headers.push((IMPORTED.to_owned(), mark));
        Ok(headers)
    }
}

/// The lock of an imported version. Without a retention in force it gets the bucket's default, as any new version does. The error says
/// why it is locked, if the bucket could not enforce that.
fn lock_here(there: Lock, setting: Option<ObjectLock>, now_ms: u64) -> Result<Lock, String> {
    let Some(setting) = setting else {
        return there.protection(now_ms, false).map_or(Ok(Lock::default()), Err);
    };
    let in_force = there.retention.filter(|retention| retention.until_ms > now_ms);
    Ok(Lock { retention: in_force.or(setting.retention(now_ms)).or(there.retention), ..there })
}
