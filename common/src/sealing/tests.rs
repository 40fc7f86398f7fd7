//! Tests of sealed (encrypted and authenticated) rows: what storage nodes can read, change and merge.

mod examples;

use super::*;
use crate::crypt::{PLAINTEXT, Ring, Sealed};
use crate::k2v::sealed_value;
use crate::limits::{MAX_INLINE, MAX_K2V_VALUE, MAX_SETTING};
use crate::sample::Golden;
use crate::schema::{ObjectData, StorageClass, UploadState};
use examples::{BUCKET, CANARY, Example, OTHER_BUCKET, at, item, object, version_mut};

/// The two test generations differ in both bytes, so that the merge tests detect a wrong byte order.
const OLD: Generation = 255;
const NEW: Generation = 256;

/// Calls a generic function for every row type that is sealed.
macro_rules! for_each_kind {
    ($check:ident($($argument:expr)?)) => {
        $check::<ObjectRow>($($argument)?);
        $check::<UploadRow>($($argument)?);
        $check::<PartRow>($($argument)?);
        $check::<ManifestRow>($($argument)?);
        $check::<K2vItemRow>($($argument)?);
        $check::<KeyRow>($($argument)?);
        $check::<BucketRow>($($argument)?);
        $check::<AliasRow>($($argument)?);
        $check::<AdminTokenRow>($($argument)?);
        $check::<SettingsRow>($($argument)?);
        $check::<FeedRow>($($argument)?);
    };
}

fn keys(newest: Generation, oldest: Generation) -> Keys {
    Ring::new(NEW, [7; 32]).at(newest).map_or_else(Keys::default, |ring| Keys::new(&ring, oldest))
}

fn sealed<R: Sealable>(row: &R, generation: Generation) -> R {
    codec::decode(&seal_row(&keys(generation, generation), R::TABLE, &codec::encode(row)).unwrap()).unwrap()
}

fn open_as<R: Sealable>(keys: &Keys, requested: &Requested<'_>, mut bytes: Vec<u8>) -> Result<R, Rejection> {
    open_row(keys, requested, &mut bytes).map_err(|rejected| rejected.reason)?;
    Ok(codec::decode(&bytes).unwrap())
}

/// Opens a row without checking its keys against a request, so that only the cryptographic checks can reject it.
fn opened<R: Sealable>(keys: &Keys, row: &R) -> Result<R, Rejection> {
    open_as(keys, &Requested::table(R::TABLE), codec::encode(row))
}

fn merged<R: Row>(a: &R, b: &R) -> R {
    let mut out = a.clone();
    out.merge(b);
    out
}

/// Returns the first example row of type `R`, sealed and unmodified.
fn genuine<R: Example>() -> R {
    sealed(&R::states()[0], NEW)
}

/// Tampers with a sealed example row as a malicious node would, and returns why the gateway rejects it. `None` if it is accepted.
fn rejection<R: Example>(change: impl FnOnce(&mut R)) -> Option<Rejection> {
    let mut row = genuine::<R>();
    change(&mut row);
    opened(&keys(NEW, NEW), &row).err()
}

fn contains_canary(row: &impl Row) -> bool {
    codec::encode(row).windows(CANARY.len()).any(|window| window == CANARY.as_bytes())
}

#[test]
fn a_sealed_row_is_valid_deterministic_and_opens_to_the_same_row() {
    fn check<R: Example>() {
        for row in R::states() {
            let stored = sealed(&row, NEW);
            row.validate().unwrap();
            stored.validate().unwrap();
            assert_eq!(stored, sealed(&row, NEW));
            assert_eq!((stored.partition_key(), stored.sort_key()), (row.partition_key(), row.sort_key()));
            assert_eq!((stored.stamp(), stored.is_live()), (row.stamp(), row.is_live()));
            let generation = generation_of(R::TABLE, &codec::encode(&stored)).unwrap();
            assert_eq!(generation, row.generation().map(|_| NEW));
            assert_eq!(opened(&keys(NEW, NEW), &stored), Ok(row));
        }
    }
    for_each_kind!(check());
}

#[test]
fn the_storage_class_is_readable_and_authenticated() {
    let mut row = ObjectRow::states()[0].clone();
    version_mut(&mut row).extension.class = StorageClass::Coded;
    let mut stored = sealed(&row, NEW);
    assert_eq!(opened(&keys(NEW, NEW), &stored), Ok(row));
    assert_eq!(std::mem::take(&mut version_mut(&mut stored).extension.class), StorageClass::Coded);
    assert_eq!(opened(&keys(NEW, NEW), &stored), Err(Rejection::Altered));
    let class_tampered = rejection::<ObjectRow>(|row| version_mut(row).extension.class = StorageClass::Coded);
    assert_eq!(class_tampered, Some(Rejection::Altered));
    let class_tampered = rejection::<UploadRow>(|row| {
        if let UploadState::Open { class, .. } = &mut row.state {
            *class = StorageClass::Coded;
        }
    });
    assert_eq!(class_tampered, Some(Rejection::Altered));
}

#[test]
fn a_sealed_row_does_not_contain_the_canary() {
    fn check<R: Example>() {
        let is_public = [TableId::Bucket, TableId::Alias, TableId::AdminToken].contains(&R::TABLE);
        assert_eq!(R::states().iter().any(contains_canary), !is_public, "{}", R::NAME);
        for row in R::states() {
            assert!(!contains_canary(&sealed(&row, NEW)), "{row:?}");
        }
    }
    for_each_kind!(check());
}

#[test]
fn a_row_opens_only_while_its_generation_is_in_use() {
    fn check<R: Example>() {
        let (converting, retired) = (keys(NEW, PLAINTEXT), keys(NEW, NEW));
        for row in R::states().into_iter().filter(|row| row.generation().is_some()) {
            let (old, new) = (sealed(&row, OLD), sealed(&row, NEW));
            assert_eq!(opened(&retired, &row), Err(Rejection::Unauthenticated));
            assert_eq!(opened(&retired, &old), Err(Rejection::Retired(OLD)));
            for stale in [keys(OLD, OLD), Keys::default()] {
                assert_eq!(opened(&stale, &new), Err(Rejection::UnknownGeneration(NEW)));
            }
            for stored in [&row, &old, &new] {
                assert_eq!(opened(&converting, stored).unwrap(), row);
            }
        }
    }
    for_each_kind!(check());
}

/// Mutations of `byte`: each single-bit flip, plus and minus one, and msgpack's markers for zero, empty and nil.
fn replacements(byte: u8) -> impl Iterator<Item = u8> {
    let others = [byte.wrapping_add(1), byte.wrapping_sub(1), 0x00, 0x80, 0x90, 0xa0, 0xc0];
    (0..8).map(move |bit| byte ^ (1_u8 << bit)).chain(others)
}

#[test]
fn a_changed_byte_is_rejected_or_changes_nothing_that_is_authenticated() {
    fn check<R: Example>() {
        let (keys, requested) = (keys(NEW, OLD), Requested::table(R::TABLE));
        for row in R::states() {
            let (bytes, written) = (codec::encode(&sealed(&row, NEW)), row.authenticated());
            for (position, byte) in bytes.iter().enumerate() {
                for replacement in replacements(*byte) {
                    let mut changed = bytes.clone();
                    changed[position] = replacement;
                    let Ok(read) = open_as::<R>(&keys, &requested, changed) else { continue };
                    let is_genuine = read.authenticated().iter().all(|part| written.contains(part));
                    assert!(is_genuine, "byte {position} as {replacement:#x}: {read:?}");
                }
                assert!(open_as::<R>(&keys, &requested, bytes[..position].to_vec()).is_err());
            }
        }
    }
    for_each_kind!(check());
}

#[test]
fn a_genuine_row_is_rejected_in_answer_to_a_request_for_another() {
    fn check<R: Example>() {
        let (keys, row) = (keys(NEW, NEW), genuine::<R>());
        let (partition_key, sort_key) = (row.partition_key(), row.sort_key());
        let (before, after) = (&sort_key[..sort_key.len() - 1], [&sort_key[..], &[0]].concat());
        let exact = Requested::row(R::TABLE, &partition_key, &sort_key);
        for (requested, is_included) in [
            (exact, true),
            (Requested { partition_key: Some(&partition_key[1..]), ..exact }, false),
            (Requested { from: before, ..exact }, false),
            (Requested { to: End::Before(&after), ..exact }, true),
            (Requested { from: before, to: End::Before(&sort_key), ..exact }, false),
            (Requested { from: before, to: End::Unbounded, ..exact }, true),
            (Requested { from: &after, to: End::Unbounded, ..exact }, false),
        ] {
            let rejection = open_as::<R>(&keys, &requested, codec::encode(&row)).err();
            assert_eq!(rejection, (!is_included).then_some(Rejection::Misplaced), "{requested:?}");
        }
    }
    for_each_kind!(check());
}

#[test]
fn data_cannot_be_moved_to_another_bucket_key_or_position() {
    let rejections = [
        rejection(|row: &mut ObjectRow| row.bucket = OTHER_BUCKET),
        rejection(|row: &mut ObjectRow| row.key = "public/key".into()),
        rejection(|row: &mut UploadRow| row.key = "public/key".into()),
        rejection(|row: &mut PartRow| row.bucket = OTHER_BUCKET),
        rejection(|row: &mut PartRow| row.number = 2),
        rejection(|row: &mut ManifestRow| row.chunk = 0),
        rejection(|row: &mut ManifestRow| row.blocks.swap(0, 2)),
        rejection(|row: &mut ManifestRow| row.blocks.truncate(2)),
        rejection(|row: &mut K2vItemRow| row.bucket = OTHER_BUCKET),
        rejection(|row: &mut K2vItemRow| {
            (row.partition_key, row.sort_key) = ("partitions".into(), "ort".into());
        }),
    ];
    assert_eq!(rejections, [Some(Rejection::Altered); 10]);
}

#[test]
fn encrypted_object_detail_is_bound_to_its_key_and_version() {
    let with_detail_of = |mut donor: ObjectRow| {
        rejection(|row: &mut ObjectRow| version_mut(row).detail = version_mut(&mut donor).detail.take())
    };
    let (first, second) = (ObjectRow::states().remove(0), object(2, 6, ObjectData::Inline(CANARY.into())));
    assert_eq!(with_detail_of(sealed(&first, NEW)), None);
    for donor in [
        second,
        ObjectRow { key: "other".into(), ..first.clone() },
        ObjectRow { bucket: OTHER_BUCKET, ..first.clone() },
    ] {
        assert_eq!(with_detail_of(sealed(&donor, NEW)), Some(Rejection::Altered));
    }
    assert_eq!(with_detail_of(first), Some(Rejection::Unauthenticated));
    assert_eq!(rejection(|row: &mut ObjectRow| version_mut(row).detail = None), Some(Rejection::Altered));
}

#[test]
fn lww_register_is_bound_to_its_row_and_field() {
    let key = KeyRow::states().remove(0);
    let other = sealed(&KeyRow { id: crate::schema::KeyId("other".into()), ..key.clone() }, NEW);
    let other_settings =
        sealed(&SettingsRow { bucket: OTHER_BUCKET, ..SettingsRow::states().remove(0) }, NEW);
    let rejections = [
        rejection(|row: &mut KeyRow| row.buckets = other.buckets),
        rejection(|row: &mut KeyRow| row.local_aliases = other.local_aliases),
        rejection(|row: &mut KeyRow| row.sealed = other.sealed),
        rejection(|row: &mut KeyRow| row.secret = "chosen".into()),
        rejection(|row: &mut KeyRow| row.sealed = sealed(&KeyRow { deleted: true, ..key }, NEW).sealed),
        rejection(|row: &mut KeyRow| row.buckets = [(OTHER_BUCKET, row.buckets[&BUCKET].clone())].into()),
        // The token has the same id as the key.
        rejection(|row: &mut KeyRow| row.expires_ms = genuine::<AdminTokenRow>().expires_ms),
        rejection(|row: &mut BucketRow| row.monotonic_reads = row.aliases["name"].clone()),
        rejection(|row: &mut AliasRow| row.target = genuine::<KeyRow>().local_aliases["mine"].clone()),
        rejection(|row: &mut SettingsRow| row.documents = other_settings.documents),
        rejection(|row: &mut SettingsRow| row.documents = [(2, row.documents[&1].clone())].into()),
        rejection(|row: &mut SettingsRow| row.documents.get_mut(&1).unwrap().value = None),
    ];
    assert_eq!(rejections, [Some(Rejection::Altered); 12]);
}

#[test]
fn a_row_still_opens_after_a_node_has_restamped_it_or_derived_its_version() {
    assert_eq!(rejection(|row: &mut ObjectRow| row.stamp = at(9)), None);
    assert_eq!(rejection(|row: &mut AliasRow| row.target.stamp = at(9)), None);
    let version_row = opened(&keys(NEW, NEW), &genuine::<ObjectRow>().to_version_row().unwrap());
    assert_eq!(version_row, Ok(ObjectRow::states()[0].to_version_row().unwrap()));
}

#[test]
fn a_listing_opens_without_the_detail() {
    let listing = Requested { with_detail: false, ..Requested::table(TableId::Object) };
    for mut row in ObjectRow::states() {
        let mut stored = sealed(&row, NEW);
        assert_eq!(stored.detach().is_some(), row.detach().is_some());
        assert_eq!(open_as::<ObjectRow>(&keys(NEW, NEW), &listing, codec::encode(&stored)), Ok(row));
    }
}

#[test]
fn nodes_still_see_locks_markers_blocks_and_the_sizes_of_items() {
    let visible_fields = |row: &ObjectRow| {
        let version = row.live()?;
        let detail = version.detail.as_ref()?;
        let blocks: Vec<_> = match &detail.data {
            ObjectData::Inline(_) | ObjectData::InlineBlock { .. } => Vec::new(),
            ObjectData::Blocks(blocks) | ObjectData::Manifest { first: blocks, .. } => {
                blocks.iter().map(|block| (block.hash, block.len)).collect()
            }
        };
        Some((version.size, version.is_marker(), version.blocks_id(), detail.metadata.lock(), blocks))
    };
    let mut to_convert = Vec::new();
    for row in ObjectRow::states() {
        let stored = sealed(&row, NEW);
        assert_eq!(visible_fields(&stored), visible_fields(&row));
        to_convert
            .extend(stored.live().filter(|version| version.extension.has_plain_blocks).map(|_| row.stamp));
    }
    assert_eq!(to_convert, [at(3)]);
    let counts = |row: &K2vItemRow| (row.item.size(), row.item.value_bytes(), row.item.is_conflict());
    for row in K2vItemRow::states() {
        assert_eq!(counts(&sealed(&row, NEW)), counts(&row));
    }
}

#[test]
fn size_limits_refer_to_the_plaintext() {
    fn is_valid<R: Sealable>(row: &R) -> bool {
        let stored = sealed(row, NEW);
        stored.validate().is_ok() && codec::encode(&stored).len() <= R::MAX_SIZE
    }
    for (extra, fits) in [(0, true), (1, false)] {
        let inline = vec![0; MAX_INLINE + extra];
        assert_eq!(is_valid(&object(1, inline.len() as u64, ObjectData::Inline(inline))), fits);
        let value = vec![0; MAX_K2V_VALUE + extra];
        assert_eq!(is_valid(&item(&[(1, &value[..])])), fits);
        let mut settings = SettingsRow::states().remove(0);
        settings.documents.get_mut(&1).unwrap().value = Some(vec![0_u8; MAX_SETTING + extra].into());
        assert_eq!(is_valid(&settings), fits);
    }
}

#[test]
fn a_client_value_that_looks_like_ciphertext_round_trips() {
    let lookalike = sealed_value::wrap(&Sealed(vec![0_u8; 40].into()));
    let row = item(&[(1, &lookalike[..])]);
    assert_eq!((row.generation(), row.item.value_bytes()), (Some(PLAINTEXT), lookalike.len()));
    assert_eq!(opened(&Keys::default(), &row).unwrap(), row);
    let stored = genuine::<K2vItemRow>();
    assert_eq!(opened(&keys(NEW, NEW), &sealed(&stored, NEW)), Ok(stored));
}

/// Every example in plaintext and sealed under two key generations, each paired with its plaintext row.
fn mixed_generations<R: Example>() -> Vec<(R, R)> {
    let encodings = |row: R| [PLAINTEXT, OLD, NEW].map(|generation| (sealed(&row, generation), row.clone()));
    R::states().into_iter().flat_map(encodings).collect()
}

#[test]
fn merges_obey_the_laws_across_generations() {
    fn check<R: Example>() {
        let rows = mixed_generations::<R>();
        for (a, _) in &rows {
            assert_eq!(merged(a, a), *a, "idempotent");
            for (b, _) in &rows {
                let both = merged(a, b);
                assert_eq!(both, merged(b, a), "commutative");
                for (c, _) in &rows {
                    assert_eq!(merged(&both, c), merged(a, &merged(b, c)), "associative");
                }
            }
        }
    }
    for_each_kind!(check());
}

/// Nodes merge sealed rows, while gateways merge decrypted rows. If the results differed, read repair would never converge.
#[test]
fn merging_and_decrypting_commute() {
    fn check<R: Example>() {
        let (keys, rows) = (keys(NEW, PLAINTEXT), mixed_generations::<R>());
        for (a, plain_a) in &rows {
            for (b, plain_b) in &rows {
                let both = merged(a, b);
                both.validate().unwrap();
                assert_eq!(opened(&keys, &both), Ok(merged(plain_a, plain_b)));
            }
        }
    }
    for_each_kind!(check());
}

#[test]
fn a_resealed_row_replaces_every_older_generation_at_the_same_stamp() {
    fn check<R: Example>() {
        let (retired, rows) = (keys(NEW, NEW), mixed_generations::<R>());
        for (a, plain_a) in &rows {
            for (b, plain_b) in &rows {
                let (stored, resealed) = (merged(a, b), sealed(&merged(plain_a, plain_b), NEW));
                assert_eq!(merged(&stored, &resealed), resealed);
                // Re-encryption selects rows by `generation`, so it must report every row that retiring the old key would make unreadable.
                let is_reported = stored.generation().is_some_and(|generation| generation < NEW);
                assert_eq!(opened(&retired, &stored).is_err(), is_reported, "{stored:?}");
            }
        }
    }
    for_each_kind!(check());
}

#[test]
fn without_encryption_rows_keep_the_bytes_of_earlier_releases() {
    fn check<R: Example>() {
        let lines =
            include_str!("../../tests/golden/stored.txt").lines().filter_map(|line| line.split_once('\t'));
        let mut rows: Vec<Vec<u8>> = lines
            .filter(|(name, _)| *name == R::NAME)
            .map(|(_, bytes)| hex::decode(bytes).unwrap())
            .collect();
        rows.retain(|bytes| generation_of(R::TABLE, bytes).unwrap() <= Some(PLAINTEXT));
        assert!(rows.len() >= 2, "{}", R::NAME);
        for bytes in rows.into_iter().chain(R::states().iter().map(codec::encode::<R>)) {
            assert_eq!(seal_row(&Keys::default(), R::TABLE, &bytes).unwrap(), bytes, "{}", R::NAME);
        }
    }
    for_each_kind!(check());
}

/// Associated data is not stored, so only decrypting an earlier release's ciphertext detects a change to it.
#[test]
fn sealed_rows_match_golden_bytes() {
    fn check<R: Example>(golden: &mut Golden<'_>) {
        let (rotated_keys, requested) = (keys(NEW, OLD), Requested::table(R::TABLE));
        for (index, row) in R::states().iter().enumerate() {
            let reads =
                |bytes: &[u8]| open_as::<R>(&rotated_keys, &requested, bytes.to_vec()).as_ref() == Ok(row);
            golden.check_written(&format!("{} {index}", R::NAME), &codec::encode(&sealed(row, OLD)), reads);
        }
    }
    let mut golden = Golden::new(include_str!("../../tests/golden/sealed.txt"));
    for_each_kind!(check(&mut golden));
    let problems = golden.finish();
    assert!(problems.is_empty(), "{problems}");
}
