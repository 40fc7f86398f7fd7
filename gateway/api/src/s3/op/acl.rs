//! Bucket and object ACLs, in request headers and in XML documents. [`AccessList`] is their model.

use super::{Context, empty, owner, xml_response};
use crate::auth::{AuthError, KeyLookup as _};
use crate::s3::S3Response;
use crate::s3::error::{Code, S3Error, S3Result};
use crate::s3::headers::{ACL as HEADER, ALL_USERS, AUTHENTICATED_USERS, text_of};
use crate::s3::xml::{self, Element, XmlWriter};
use hayloft_common::schema::ObjectMetadata;
use hayloft_common::schema::setting::{
    self, AccessList, Acl, CannedAcl, Grant, Grantee, MAX_GRANTS, ObjectOwnership, OwnershipControls,
    Permission, Setting as _,
};
use hayloft_gateway_data::access::AclRefusal;
use hayloft_gateway_data::{Bucket, DomainError};
use http::{HeaderMap, StatusCode};
use std::sync::Arc;

const MAX_BODY: usize = 64 << 10;
const OWNER_FULL_CONTROL: &str = "bucket-owner-full-control";
const OWNER_READ: &str = "bucket-owner-read";
const USER_GRANTEE_TAG: &str =
    "Grantee xmlns:xsi=\"http://www.w3.org/2001/XMLSchema-instance\" xsi:type=\"CanonicalUser\"";
const GROUP_GRANTEE_TAG: &str =
    "Grantee xmlns:xsi=\"http://www.w3.org/2001/XMLSchema-instance\" xsi:type=\"Group\"";
/// Headers that grant one permission each.
const GRANTS: [(&str, Permission); 5] = [
    ("x-amz-grant-full-control", Permission::FullControl),
    ("x-amz-grant-read", Permission::Read),
    ("x-amz-grant-read-acp", Permission::ReadAcp),
    ("x-amz-grant-write", Permission::Write),
    ("x-amz-grant-write-acp", Permission::WriteAcp),
];

/// The ACL in a request's headers, if any.
fn of_request(headers: &HeaderMap, owner: &str) -> S3Result<Option<AccessList>> {
    let canned = match text_of(headers, HEADER)? {
        None => None,
        // The bucket's owner already owns its objects.
        Some(OWNER_FULL_CONTROL | OWNER_READ) => Some(CannedAcl::Private),
        Some(other) => Some(CannedAcl::named(other).ok_or_else(|| match other {
            "aws-exec-read" | "log-delivery-write" => {
                S3Error::not_implemented(format_args!("the ACL `{other}`"))
            }
            _ => S3Error::argument(HEADER, other, "The canned ACL is not known."),
        })?),
    };
    let mut grants = Vec::new();
    for (name, allows) in GRANTS {
        let Some(grantees) = text_of(headers, name)? else { continue };
        for grantee in grantees.split(',').map(str::trim) {
            let (kind, value) = grantee.split_once('=').unwrap_or((grantee, ""));
            let to = grantee_of(kind.trim(), value.trim().trim_matches('"'))?;
            grants.push(Grant { to, allows });
        }
    }
    let has_grants = !grants.is_empty();
    match (canned, has_grants) {
        (Some(_), true) => {
            Err(S3Error::invalid_request("Specifying both Canned ACLs and Header Grants is not allowed"))
        }
        (canned, false) => Ok(canned.map(AccessList::Canned)),
        (None, true) => of_grants(owner, grants).map(Some),
    }
}

fn grantee_of(kind: &str, value: &str) -> S3Result<Grantee> {
    match (kind.to_ascii_lowercase().as_str(), value) {
        ("id", id) if is_valid_key_id(id) => Ok(Grantee::Key(id.to_owned())),
        ("id", id) => Err(no_such_id(id)),
        ("uri", ALL_USERS) => Ok(Grantee::AllUsers),
        ("uri", AUTHENTICATED_USERS) => Ok(Grantee::Keys),
        ("uri", uri) => Err(S3Error::argument("uri", uri, "Invalid group uri")),
        ("emailaddress", address) => {
            let text = "The e-mail address you provided does not match any account on record.";
            Err(S3Error::new(Code::UnresolvableGrantByEmailAddress, text).with("EmailAddress", address))
        }
        _ => Err(S3Error::argument(kind, value, "Argument format not recognized")),
    }
}

/// Whether `id` is a well-formed access key id. Its characters are then safe to embed in a serialized ACL.
fn is_valid_key_id(id: &str) -> bool {
    !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

fn no_such_id(id: &str) -> S3Error {
    S3Error::argument("CanonicalUser/ID", id, "Invalid id")
}

fn of_grants(owner: &str, grants: Vec<Grant>) -> S3Result<AccessList> {
    if grants.len() > MAX_GRANTS {
        let text = format!("The ACL has {} grants; the limit is {MAX_GRANTS}.", grants.len());
        return Err(S3Error::new(Code::MalformedACLError, text));
    }
    Ok(AccessList::of_grants(owner, grants))
}

/// Parses the ACL in an `AccessControlPolicy` XML document.
fn of_document(bytes: &[u8], owner: &str) -> S3Result<AccessList> {
    let malformed = |text: &str| S3Error::new(Code::MalformedACLError, text);
    let root = xml::parse(bytes).map_err(|error| malformed(&error.to_string()))?;
    let list = root.children.iter().find(|child| child.name == "AccessControlList");
    let (true, Some(list)) = (root.name == Acl::ELEMENT, list) else {
        return Err(malformed("The document has no AccessControlPolicy with an AccessControlList."));
    };
    let mut grants = Vec::new();
    for entry in &list.children {
        let grantee = entry.children.iter().find(|child| child.name == "Grantee");
        let text = |name: &str| grantee.and_then(|grantee: &Element| grantee.child_text(name)).map(str::trim);
        let allows = entry.child_text("Permission").map(str::trim).and_then(Permission::named);
        let allows = allows.ok_or_else(|| malformed("A Grant has a missing or unknown Permission."))?;
        let to = match (text("ID"), text("URI"), text("EmailAddress")) {
            (Some(id), None, None) => grantee_of("id", id)?,
            (None, Some(uri), None) => grantee_of("uri", uri)?,
            (None, None, Some(address)) => grantee_of("emailaddress", address)?,
            _ => return Err(malformed("Each Grant must have exactly one Grantee.")),
        };
        grants.push(Grant { to, allows });
    }
    of_grants(owner, grants)
}

/// Sets the ACL that the request's headers give to a new object. A copy never inherits its source's ACL.
pub(super) async fn add(cx: &Context, metadata: &mut ObjectMetadata) -> S3Result<()> {
    metadata.set_acl(&AccessList::PRIVATE);
    let Some(acl) = of_request(&cx.request.headers, owner(&cx.request).0)? else { return Ok(()) };
    let canned = text_of(&cx.request.headers, HEADER)?;
    // With ACLs disabled, S3 accepts only full control for the owner on an upload, as a canned ACL or an explicit grant.
    let is_owner_only = acl == AccessList::PRIVATE && matches!(canned, None | Some(OWNER_FULL_CONTROL));
    let refusal = cx.access.as_ref().and_then(|access| access.rules.check_acl(&acl).err());
    if is_owner_only && refusal == Some(AclRefusal::Disabled) {
        return Ok(());
    }
    check(cx, &acl).await?;
    let acl = match (canned, guest(cx)) {
        (Some(OWNER_FULL_CONTROL), Some(guest)) => guest_acl(cx, guest, Permission::FullControl).await?,
        (Some(OWNER_READ), Some(guest)) => guest_acl(cx, guest, Permission::Read).await?,
        _ => acl,
    };
    metadata.set_acl(&acl);
    Ok(())
}

/// The caller's key id and the bucket, if the caller is a guest: a key with no rights of its own on the bucket (cross-account in S3).
fn guest(cx: &Context) -> Option<(&str, &Bucket)> {
    let access = cx.access.as_ref().filter(|access| !access.permissions.any())?;
    Some((cx.key()?, &access.bucket))
}

/// The ACL of a guest's upload that grants something to the bucket's owner.
///
/// The guest gets full control of the object only if the bucket's ACL grants it write access. Otherwise, a guest that a policy
/// only allows to upload could also read its uploads.
async fn guest_acl(cx: &Context, (id, bucket): (&str, &Bucket), allows: Permission) -> S3Result<AccessList> {
    let bucket_acl = cx.gateway.control.settings(bucket.id()).await?.get::<Acl>()?;
    let mut grants = Vec::new();
    if bucket_acl.is_some_and(|acl| acl.canned.allows(Permission::Write, Some(id))) {
        grants.push(Grant { to: Grantee::Key(id.to_owned()), allows: Permission::FullControl });
    }
    grants.push(Grant { to: Grantee::BucketOwner, allows });
    Ok(AccessList::Grants(grants))
}

/// An owner as ACLs report it.
#[derive(Clone)]
pub(super) struct Owner {
    id: String,
    name: String,
}

impl Owner {
    fn caller(cx: &Context) -> Self {
        let (id, name) = owner(&cx.request);
        Self { id: id.to_owned(), name: name.to_owned() }
    }

    pub(super) fn write(&self, xml: &mut XmlWriter) {
        xml.open("Owner").text("ID", &self.id).text("DisplayName", &self.name).close("Owner");
    }

    /// The bucket owner to report to this caller. A key with rights on the bucket sees itself; a guest sees a key that has the
    /// owner right.
    async fn of_bucket(cx: &Context) -> S3Result<Self> {
        let key = match guest(cx) {
            Some((_, bucket)) => cx.gateway.control.first_owner(bucket.id()).await?,
            None => None,
        };
        Ok(key.map_or_else(|| Self::caller(cx), |key| Self { id: key.id.0, name: key.name.value }))
    }
}

async fn ownership(cx: &Context, bucket: &Bucket) -> S3Result<Option<ObjectOwnership>> {
    let controls = cx.gateway.control.settings(bucket.id()).await?.get::<OwnershipControls>()?;
    Ok(controls.and_then(|controls| controls.ownership()))
}

/// Whether an object with this ACL belongs to the bucket's owner, regardless of who wrote it.
fn belongs_to_bucket_owner(ownership: Option<ObjectOwnership>, acl: &AccessList) -> bool {
    let owner_full_control = Grant { to: Grantee::BucketOwner, allows: Permission::FullControl };
    match (ownership, acl) {
        (Some(ObjectOwnership::BucketOwnerEnforced), _) => true,
        (Some(ObjectOwnership::BucketOwnerPreferred), AccessList::Grants(grants)) => {
            grants.contains(&owner_full_control)
        }
        _ => false,
    }
}

/// The bucket's owner, if the bucket's ownership setting makes it the owner of an upload with this metadata.
pub(super) async fn imposed_owner(
    cx: &Context,
    bucket: &Bucket,
    metadata: &ObjectMetadata,
) -> S3Result<Option<Owner>> {
    if belongs_to_bucket_owner(ownership(cx, bucket).await?, &metadata.acl()) {
        Owner::of_bucket(cx).await.map(Some)
    } else {
        Ok(None)
    }
}

/// Refuses to disable ACLs on a bucket whose own ACL grants anything to others: they would lose access unnoticed.
pub(super) fn check_ownership(controls: &OwnershipControls, acl: &AccessList) -> S3Result<()> {
    let grants_nothing = *acl == AccessList::PRIVATE || *acl == AccessList::Grants(Vec::new());
    if controls.ownership() == Some(ObjectOwnership::BucketOwnerEnforced) && !grants_nothing {
        let text = "Bucket cannot have ACLs set with ObjectOwnership's BucketOwnerEnforced setting";
        return Err(S3Error::new(Code::InvalidBucketAclWithObjectOwnership, text));
    }
    Ok(())
}

/// Rejects an ACL that the bucket does not allow, or that names unknown keys.
async fn check(cx: &Context, acl: &AccessList) -> S3Result<()> {
    if let Some(access) = &cx.access {
        access.rules.check_acl(acl).map_err(|refusal| match refusal {
            AclRefusal::Disabled => {
                S3Error::new(Code::AccessControlListNotSupported, "The bucket does not allow ACLs")
            }
            AclRefusal::Public => {
                S3Error::access_denied("The bucket's public access block refuses public ACLs")
            }
        })?;
    }
    let AccessList::Grants(grants) = acl else { return Ok(()) };
    let mut known = vec![owner(&cx.request).0];
    for grant in grants {
        let Grantee::Key(id) = &grant.to else { continue };
        if !known.contains(&id.as_str()) {
            let found = cx.gateway.find(id).await.map_err(AuthError::Lookup)?;
            found.ok_or_else(|| no_such_id(id))?;
            known.push(id);
        }
    }
    Ok(())
}

async fn response(
    cx: &Context,
    acl: &AccessList,
    owner: &Owner,
    bucket_owner: &Owner,
) -> S3Result<S3Response> {
    let mut xml = XmlWriter::with_root(Acl::ELEMENT);
    owner.write(&mut xml);
    xml.open("AccessControlList");
    let mut grants = acl.grants(&owner.id);
    // S3 promises no order; some clients expect groups first.
    grants.sort_by_key(|grant| !grant.to.is_group());
    for Grant { to, allows } in grants {
        xml.open("Grant");
        match &to {
            Grantee::AllUsers => xml.raw_open(GROUP_GRANTEE_TAG).text("URI", ALL_USERS),
            Grantee::Keys => xml.raw_open(GROUP_GRANTEE_TAG).text("URI", AUTHENTICATED_USERS),
            Grantee::BucketOwner => xml
                .raw_open(USER_GRANTEE_TAG)
                .text("ID", &bucket_owner.id)
                .text("DisplayName", &bucket_owner.name),
            Grantee::Key(id) if *id == owner.id => {
                xml.raw_open(USER_GRANTEE_TAG).text("ID", id).text("DisplayName", &owner.name)
            }
            Grantee::Key(id) => {
                let key = cx.gateway.find(id).await.map_err(AuthError::Lookup)?;
                let name = key.as_ref().map(|key| key.name.value.as_str());
                xml.raw_open(USER_GRANTEE_TAG).text("ID", id).optional("DisplayName", name)
            }
        };
        xml.close("Grantee").text("Permission", allows.name()).close("Grant");
    }
    xml.close("AccessControlList").close(Acl::ELEMENT);
    Ok(xml_response(xml))
}

pub(in crate::s3) async fn get_bucket(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let acl = cx.gateway.control.setting::<Acl>(&bucket).await?.map_or_default(|acl| acl.canned);
    let is_disabled = ownership(&cx, &bucket).await? == Some(ObjectOwnership::BucketOwnerEnforced);
    let owner = Owner::of_bucket(&cx).await?;
    response(&cx, &if is_disabled { AccessList::PRIVATE } else { acl }, &owner, &owner).await
}

pub(in crate::s3) async fn get_object(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    // Use a local copy, because a migration origin does not return the ACL with the object.
    let head = cx.local_head(&bucket).await?;
    let (acl, bucket_owner) = (head.metadata().acl(), Owner::of_bucket(&cx).await?);
    let ownership = ownership(&cx, &bucket).await?;
    // An object's writer is not recorded, so the caller is reported in its place.
    let owner =
        if belongs_to_bucket_owner(ownership, &acl) { bucket_owner.clone() } else { Owner::caller(&cx) };
    let acl = if ownership == Some(ObjectOwnership::BucketOwnerEnforced) { AccessList::PRIVATE } else { acl };
    let mut response = response(&cx, &acl, &owner, &bucket_owner).await?;
    cx.report_version(response.headers_mut(), &bucket, head.version.id).await?;
    Ok(response)
}

/// The ACL to set, from the headers or the body. Despite its name, the stored field `Acl::canned` can also hold explicit grants.
async fn requested_acl(cx: &mut Context, owner: &str) -> S3Result<AccessList> {
    let body = cx.read_xml(MAX_BODY, false).await?;
    let acl = match of_request(&cx.request.headers, owner)? {
        Some(acl) => acl,
        None => of_document(&body, owner)?,
    };
    check(cx, &acl).await?;
    Ok(acl)
}

pub(in crate::s3) async fn put_bucket(mut cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let owner = Owner::of_bucket(&cx).await?;
    let canned = requested_acl(&mut cx, &owner.id).await?;
    let document = (canned != AccessList::PRIVATE).then(|| setting::encode(&Acl { canned })).transpose();
    let document = document.map_err(|error| DomainError::Internal(error.to_string()))?;
    cx.gateway.control.set_setting(bucket.id(), Acl::NUMBER, document).await?;
    Ok(empty(StatusCode::OK))
}

/// The ACL that a new bucket is to have.
pub(super) async fn of_new_bucket(cx: &Context) -> S3Result<AccessList> {
    let acl = of_request(&cx.request.headers, owner(&cx.request).0)?.unwrap_or_default();
    check(cx, &acl).await?;
    Ok(acl)
}

pub(in crate::s3) async fn put_object(mut cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let owner = Owner::caller(&cx);
    let acl = requested_acl(&mut cx, &owner.id).await?;
    let change = |metadata: &mut ObjectMetadata| {
        metadata.set_acl(&acl);
        Ok(())
    };
    cx.update_metadata(&bucket, change).await?;
    Ok(empty(StatusCode::OK))
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::{HeaderName, HeaderValue};

    type ParseResult = Result<Option<String>, Code>;

    fn parse(pairs: &[(&'static str, &'static str)]) -> ParseResult {
        let pairs = pairs.iter().map(|(n, v)| (HeaderName::from_static(n), HeaderValue::from_static(v)));
        let acl = of_request(&pairs.collect(), "me").map_err(|error| error.code)?;
        Ok(acl.map(|acl| acl.to_string()))
    }

    /// Whether the parsed ACL equals `acl`.
    fn parsed_as(read: ParseResult, acl: &str) -> bool {
        read == Ok(Some(acl.to_owned()))
    }

    #[test]
    fn acls_are_parsed_from_headers() {
        assert_eq!(parse(&[]), Ok(None));
        assert!(parsed_as(parse(&[("x-amz-acl", "public-read")]), "public-read"));
        assert!(parsed_as(parse(&[("x-amz-acl", "bucket-owner-full-control")]), "private"));
        assert_eq!(parse(&[("x-amz-acl", "open")]), Err(Code::InvalidArgument));
        assert_eq!(parse(&[("x-amz-acl", "log-delivery-write")]), Err(Code::NotImplemented));
        let all = "uri=\"http://acs.amazonaws.com/groups/global/AllUsers\"";
        let both = "uri=http://acs.amazonaws.com/groups/global/AllUsers, id=\"you\"";
        assert!(parsed_as(parse(&[("x-amz-grant-read", all)]), "grants:READ=*"));
        assert!(parsed_as(
            parse(&[("x-amz-grant-read", all), ("x-amz-grant-full-control", "id=me")]),
            "public-read"
        ));
        assert!(parsed_as(parse(&[("x-amz-grant-write-acp", both)]), "grants:WRITE_ACP=*,WRITE_ACP=you"));
        assert_eq!(parse(&[("x-amz-grant-read", "id=a,b")]), Err(Code::InvalidArgument));
        assert_eq!(parse(&[("x-amz-grant-read", "id=\"a=b\"")]), Err(Code::InvalidArgument));
        let address = "emailAddress=\"a@example.org\"";
        assert_eq!(parse(&[("x-amz-grant-read", address)]), Err(Code::UnresolvableGrantByEmailAddress));
        assert_eq!(parse(&[("x-amz-grant-read", all), ("x-amz-acl", "private")]), Err(Code::InvalidRequest));
    }

    #[test]
    fn acls_are_parsed_from_xml() {
        let list = |grants: &str| {
            let text = format!(
                "<AccessControlPolicy><Owner><ID>me</ID></Owner><AccessControlList>{grants}</AccessControlList></AccessControlPolicy>"
            );
            let acl = of_document(text.as_bytes(), "me").map_err(|error| error.code)?;
            Ok(Some(acl.to_string()))
        };
        let owner_grant =
            "<Grant><Grantee><ID>me</ID></Grantee><Permission>FULL_CONTROL</Permission></Grant>";
        let keys = "<Grant><Grantee><URI>http://acs.amazonaws.com/groups/global/AuthenticatedUsers</URI></Grantee><Permission>READ</Permission></Grant>";
        assert!(parsed_as(list(owner_grant), "private"));
        assert!(parsed_as(list(&format!("{owner_grant}{keys}")), "authenticated-read"));
        assert!(parsed_as(list(&owner_grant.replace("me", "you")), "grants:FULL_CONTROL=you"));
        assert!(parsed_as(list(""), "grants:"));
        assert_eq!(list(&owner_grant.replace("FULL_CONTROL", "ALL")), Err(Code::MalformedACLError));
        assert_eq!(list(&keys.repeat(MAX_GRANTS + 1)), Err(Code::MalformedACLError));
        assert_eq!(of_document(b"<a/>", "me").unwrap_err().code, Code::MalformedACLError);
    }
}
