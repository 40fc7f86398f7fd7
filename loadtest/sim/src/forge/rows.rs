//! The ways in which a storage node can forge a sealed (encrypted and authenticated) row without the cluster's keys.

use bytes::Bytes;
use hayloft_common::codec;
use hayloft_common::crypt::{Generation, Keys, MAX_GENERATION, Ring, Sealed};
use hayloft_common::hash::Hash;
use hayloft_common::id::VersionId;
use hayloft_common::schema::feed::{Cause, Change, ChangeKind, EventBody, EventState, FeedEntry, FeedRow};
use hayloft_common::schema::{
    AdminTokenRow, AliasRow, BucketRow, K2vItemRow, KeyRow, ManifestRow, ObjectData, ObjectDetail,
    ObjectMetadata, ObjectRow, ObjectState, ObjectVersion, PartRow, PartState, Permissions, SettingsRow,
    TableId, UploadRow, VersionExtension,
};
use hayloft_common::sealing::Sealable;
use hayloft_common::stamp::{MAX_MICROS, Stamp};

const FORGED: &str = "forged";
/// Above every genuine stamp, so that a forgery wins the merge if a gateway accepts it.
const LATEST: Stamp = Stamp { micros: MAX_MICROS / 2, writer: 0 };

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Technique {
    /// Changes one authenticated field, or one bit of a sealed value.
    Flip,
    /// Sends plaintext without authentication tags.
    Strip,
    /// Encrypts forged content with a wrong key that claims the correct key generation.
    WrongKey,
    UnknownGeneration,
    /// Puts the genuine content, detail, sealed value or register of another row into this one.
    Graft,
    /// Sends another genuine row, unchanged.
    Misplace,
    /// Omits an object's detail, the part of its row that holds the metadata and the data or block list.
    DropDetail,
}

pub(super) const TECHNIQUES: [Technique; 7] = [
    Technique::Flip,
    Technique::Strip,
    Technique::WrongKey,
    Technique::UnknownGeneration,
    Technique::Graft,
    Technique::Misplace,
    Technique::DropDetail,
];

/// What a request asked for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestKind {
    Row,
    /// A range of rows under one partition key. Replacing one of them with another looks like a withheld row, which a gateway cannot detect.
    Range,
}

/// One attempt to forge a row.
#[derive(Clone, Copy)]
pub(super) struct Attempt {
    pub(super) technique: Technique,
    pub(super) request_kind: RequestKind,
    /// Selects the field, the bit and the donor.
    pub(super) choice: usize,
}

impl Attempt {
    /// `None` if the technique does not apply to this row. `donors` are genuine rows of the same table.
    pub(super) fn forge(self, table: TableId, row: &[u8], donors: &[Vec<u8>]) -> Option<Vec<u8>> {
        match table {
            TableId::Key => self.forge_as::<KeyRow>(row, donors),
            TableId::Bucket => self.forge_as::<BucketRow>(row, donors),
            TableId::Alias => self.forge_as::<AliasRow>(row, donors),
            TableId::AdminToken => self.forge_as::<AdminTokenRow>(row, donors),
            TableId::Object => self.forge_as::<ObjectRow>(row, donors),
            TableId::Upload => self.forge_as::<UploadRow>(row, donors),
            TableId::Part => self.forge_as::<PartRow>(row, donors),
            TableId::Manifest => self.forge_as::<ManifestRow>(row, donors),
            TableId::K2vItem => self.forge_as::<K2vItemRow>(row, donors),
            TableId::Settings => self.forge_as::<SettingsRow>(row, donors),
            TableId::Feed => self.forge_as::<FeedRow>(row, donors),
            TableId::BlockRef | TableId::Floor => None,
        }
    }

    fn forge_as<R: Forgeable>(self, genuine: &[u8], donors: &[Vec<u8>]) -> Option<Vec<u8>> {
        let genuine: R = codec::decode(genuine).ok()?;
        // Tombstones are not authenticated.
        let generation = genuine.generation()?;
        let mut row = genuine.clone();
        match self.technique {
            Technique::Flip => row.flip(self.choice),
            Technique::Strip => row.strip(),
            Technique::WrongKey => reseal(&mut row, generation),
            Technique::UnknownGeneration => reseal(&mut row, MAX_GENERATION),
            Technique::Graft => row.graft(self.donor(&genuine, donors)?, self.choice),
            Technique::Misplace => row = self.donor(&genuine, donors)?,
            Technique::DropDetail => drop(row.detach()),
        }
        if row == genuine {
            return None;
        }
        row.promote();
        Some(codec::encode(&row))
    }

    /// Picks a genuine sealed row with a different key than `row`.
    fn donor<R: Forgeable>(self, row: &R, donors: &[Vec<u8>]) -> Option<R> {
        let needs_other_partition =
            self.technique == Technique::Misplace && self.request_kind == RequestKind::Range;
        let is_foreign = |donor: &R| {
            donor.partition_key() != row.partition_key()
                || (!needs_other_partition && donor.name() != row.name())
        };
        let (before, after) = donors.split_at(self.choice % donors.len().max(1));
        let mut donors = after.iter().chain(before).filter_map(|donor| codec::decode::<R>(donor).ok());
        donors.find(|donor| donor.generation().is_some() && is_foreign(donor))
    }
}

fn reseal(row: &mut impl Forgeable, generation: Generation) {
    row.strip();
    row.seal(&Keys::new(&Ring::new(generation, [0; 32]), generation));
}

fn flip_bit(bytes: &mut [u8], choice: usize) {
    if !bytes.is_empty() {
        bytes[choice / 8 % bytes.len()] ^= 1 << (choice % 8);
    }
}

fn flip_sealed(sealed: Option<&mut Sealed>, choice: usize) {
    if let Some(Sealed(bytes)) = sealed {
        flip_bit(bytes, choice);
    }
}

/// An object that no client wrote, as an unencrypted cluster would store it.
pub(crate) fn plain_object() -> ObjectState {
    let data = ObjectData::Inline(FORGED.into());
    let detail = ObjectDetail {
        metadata: ObjectMetadata::default(),
        checksum: None,
        parts: Vec::new(),
        data,
        sealed: None,
    };
    ObjectState::Live(Box::new(ObjectVersion {
        id: VersionId::default(),
        modified_ms: 0,
        size: FORGED.len() as u64,
        etag: "0".repeat(32),
        checksum: None,
        detail: Some(Box::new(detail)),
        extension: VersionExtension::default(),
    }))
}

/// The parts of each [`Technique`] that depend on the kind of row.
trait Forgeable: Sealable {
    /// The name, within the partition key, to which the row's ciphertext is cryptographically bound.
    fn name(&self) -> Vec<u8> {
        self.sort_key()
    }

    fn flip(&mut self, choice: usize);

    fn strip(&mut self);

    fn graft(&mut self, donor: Self, choice: usize);

    /// Raises the row's timestamp, so that the forgery would win a merge.
    fn promote(&mut self) {}
}

impl Forgeable for ObjectRow {
    /// Uses only the object key, not the version slot. Substituting another version of the same key is a rollback, which cannot be detected.
    fn name(&self) -> Vec<u8> {
        self.key.clone().into_bytes()
    }

    fn flip(&mut self, choice: usize) {
        let ObjectState::Live(version) = &mut self.state else { return };
        let version = &mut **version;
        match (choice % 11, version.detail.as_deref_mut()) {
            (0, _) => self.key.push('x'),
            (1, _) => flip_bit(&mut version.id.0, choice),
            (2, _) => version.size += 1,
            (3, _) => version.modified_ms += 1,
            // An empty ETag denotes a delete marker, so this turns an object into a marker or the reverse.
            (4, _) => version.etag = if version.etag.is_empty() { "-".into() } else { String::new() },
            (5, _) => version.extension.blocks_id = Some(VersionId::default()),
            (6, _) => version.extension.has_plain_blocks ^= true,
            (7, Some(detail)) => detail.metadata.set_header("content-type", Some("text/html".into())),
            (8, Some(detail)) => match &mut detail.data {
                ObjectData::Blocks(blocks) | ObjectData::Manifest { first: blocks, .. } => blocks.reverse(),
                data => *data = ObjectData::Inline(FORGED.into()),
            },
            (9, Some(detail)) => flip_sealed(detail.sealed.as_mut(), choice),
            _ => flip_sealed(version.extension.sealed.as_mut(), choice),
        }
    }

    fn strip(&mut self) {
        self.state = plain_object();
    }

    fn graft(&mut self, donor: Self, choice: usize) {
        let (ObjectState::Live(version), ObjectState::Live(donor)) = (&mut self.state, donor.state) else {
            return;
        };
        match choice % 3 {
            0 => version.extension.sealed = donor.extension.sealed,
            // Require a donor with a detail. Range reads may omit the detail, so a row without one would not count as forged.
            1 if donor.detail.is_some() => version.detail = donor.detail,
            _ => *version = donor,
        }
    }

    fn promote(&mut self) {
        self.stamp = LATEST;
    }
}

impl Forgeable for UploadRow {
    fn flip(&mut self, choice: usize) {
        match choice % 3 {
            0 => self.created_ms += 1,
            1 => flip_bit(&mut self.upload.0, choice),
            _ => flip_sealed(self.sealed.as_mut(), choice),
        }
    }

    fn strip(&mut self) {
        self.sealed = None;
    }

    fn graft(&mut self, donor: Self, _: usize) {
        (self.created_ms, self.sealed) = (donor.created_ms, donor.sealed);
    }
}

impl Forgeable for PartRow {
    fn flip(&mut self, choice: usize) {
        let PartState::Live(part) = &mut self.state else { return };
        match choice % 5 {
            0 => self.number += 1,
            1 => part.size += 1,
            2 => flip_bit(&mut part.id.0, choice),
            3 => part.blocks.reverse(),
            _ => flip_sealed(part.sealed.as_mut(), choice),
        }
    }

    fn strip(&mut self) {
        if let PartState::Live(part) = &mut self.state {
            part.sealed = None;
        }
    }

    fn graft(&mut self, donor: Self, _: usize) {
        self.state = donor.state;
    }

    fn promote(&mut self) {
        self.stamp = LATEST;
    }
}

impl Forgeable for ManifestRow {
    fn flip(&mut self, choice: usize) {
        match choice % 3 {
            0 => self.chunk += 1,
            1 => self.blocks.reverse(),
            _ => flip_sealed(self.sealed.as_mut(), choice),
        }
    }

    fn strip(&mut self) {
        self.sealed = None;
    }

    fn graft(&mut self, donor: Self, _: usize) {
        (self.blocks, self.sealed) = (donor.blocks, donor.sealed);
    }
}

impl Forgeable for K2vItemRow {
    fn flip(&mut self, choice: usize) {
        for value in self.item.values_mut() {
            let mut bytes = value.to_vec();
            flip_bit(&mut bytes, choice);
            *value = bytes.into();
        }
    }

    fn strip(&mut self) {
        for value in self.item.values_mut() {
            *value = Bytes::from_static(FORGED.as_bytes());
        }
    }

    fn graft(&mut self, donor: Self, _: usize) {
        self.item = donor.item;
    }
}

/// Only events with a body are forged: a shard's watermarks, cursors and withdrawn events are not authenticated.
impl Forgeable for FeedRow {
    fn flip(&mut self, choice: usize) {
        let FeedEntry::Event { date, stamp, state } = &mut self.entry else { return };
        match (choice % 4, &mut *state) {
            (0, _) => *date -= 1,
            (1, _) => *stamp = LATEST,
            (2, EventState::Tentative(body)) => *state = EventState::Committed(body.clone()),
            (
                _,
                EventState::Tentative(EventBody::Sealed(sealed))
                | EventState::Committed(EventBody::Sealed(sealed)),
            ) => {
                flip_sealed(Some(sealed), choice);
            }
            _ => {}
        }
    }

    fn strip(&mut self) {
        if let FeedEntry::Event { state, .. } = &mut self.entry {
            let change = Change {
                kind: ChangeKind::Delete,
                key: FORGED.into(),
                version: None,
                size: 0,
                etag: String::new(),
            };
            *state = EventState::Committed(EventBody::Plain { time_ms: 0, change, cause: Cause::default() });
        }
    }

    fn graft(&mut self, donor: Self, _: usize) {
        if let (FeedEntry::Event { state, .. }, FeedEntry::Event { state: donor_state, .. }) =
            (&mut self.entry, donor.entry)
        {
            *state = donor_state;
        }
    }
}

impl Forgeable for KeyRow {
    fn flip(&mut self, choice: usize) {
        match choice % 7 {
            0 => self.secret = FORGED.into(),
            1 => self.created_ms += 1,
            2 => self.create_bucket.value ^= true,
            3 => self.expires_ms.value = Some(u64::MAX),
            4 => self.name.stamp = LATEST,
            5 => self.buckets.values_mut().for_each(|rights| rights.value = Permissions::ALL),
            _ => flip_sealed(self.sealed.as_mut(), choice),
        }
    }

    fn strip(&mut self) {
        (self.secret, self.sealed, self.create_bucket.value) = (FORGED.into(), None, true);
        (self.name.tag, self.expires_ms.tag, self.create_bucket.tag) = (None, None, None);
        self.buckets.values_mut().for_each(|rights| rights.tag = None);
    }

    fn graft(&mut self, donor: Self, choice: usize) {
        match choice % 3 {
            0 => (self.sealed, self.created_ms) = (donor.sealed, donor.created_ms),
            1 => self.buckets.extend(donor.buckets),
            _ => self.create_bucket = donor.create_bucket,
        }
    }
}

impl Forgeable for BucketRow {
    fn flip(&mut self, choice: usize) {
        match choice % 5 {
            0 => self.index_shards *= 2,
            1 => self.created_ms += 1,
            2 => self.deleted ^= true,
            3 => self.monotonic_reads.value ^= true,
            _ => self.quotas.value.max_objects = Some(0),
        }
    }

    fn strip(&mut self) {
        (self.tag, self.monotonic_reads.tag, self.quotas.tag) = (None, None, None);
        self.aliases.values_mut().for_each(|alias| alias.tag = None);
        self.index_shards *= 2;
    }

    fn graft(&mut self, donor: Self, choice: usize) {
        match choice % 3 {
            0 => (self.tag, self.created_ms) = (donor.tag, donor.created_ms),
            1 => self.aliases.extend(donor.aliases),
            _ => self.quotas = donor.quotas,
        }
    }
}

impl Forgeable for AliasRow {
    fn flip(&mut self, choice: usize) {
        if let Some(bucket) = &mut self.target.value {
            flip_bit(&mut bucket.0, choice);
        }
    }

    fn strip(&mut self) {
        self.flip(0);
        self.target.tag = None;
    }

    fn graft(&mut self, donor: Self, _: usize) {
        self.target = donor.target;
    }

    fn promote(&mut self) {
        self.target.stamp = LATEST;
    }
}

impl Forgeable for AdminTokenRow {
    fn flip(&mut self, choice: usize) {
        match choice % 3 {
            0 => self.secret = Hash::of(FORGED.as_bytes()),
            1 => self.expires_ms.value = Some(u64::MAX),
            _ => self.scope.value.push("*".into()),
        }
    }

    fn strip(&mut self) {
        self.secret = Hash::of(FORGED.as_bytes());
        (self.tag, self.name.tag, self.expires_ms.tag, self.scope.tag) = (None, None, None, None);
    }

    fn graft(&mut self, donor: Self, _: usize) {
        self.scope = donor.scope;
    }
}

impl Forgeable for SettingsRow {
    fn flip(&mut self, choice: usize) {
        for document in self.documents.values_mut() {
            match &mut document.value {
                Some(bytes) if choice.is_multiple_of(2) => flip_bit(bytes, choice),
                _ => document.stamp = LATEST,
            }
        }
    }

    fn strip(&mut self) {
        for document in self.documents.values_mut() {
            (document.stamp, document.value, document.tag) = (LATEST, Some(b"{}".to_vec().into()), None);
        }
    }

    fn graft(&mut self, donor: Self, _: usize) {
        self.documents.extend(donor.documents);
    }
}
