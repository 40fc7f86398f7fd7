//! Golden tests of the storage formats: encodings from earlier releases must decode, and re-encode to the same bytes.

use hayloft_common::cas::Acceptor;
use hayloft_common::hash::Hash;
use hayloft_common::k2v::Marker;
use hayloft_common::layout::{ActiveLayout, Holdings, Layout, LayoutRegister, StagedChanges};
use hayloft_common::sample::Golden;
use hayloft_common::schema::{
    AdminTokenRow, AliasRow, BlockRefRow, BucketRow, FeedRow, FloorRow, K2vItemRow, KeyRow, ManifestRow,
    ObjectDetail, ObjectRow, PartRow, SettingsRow, UploadRow,
};
use hayloft_common::{block, fragment};

#[test]
fn rows_and_records_match_golden_bytes() {
    let mut golden = Golden::new(include_str!("golden/stored.txt"));
    golden.check_stored::<KeyRow>();
    golden.check_stored::<BucketRow>();
    golden.check_stored::<AliasRow>();
    golden.check_stored::<ObjectRow>();
    golden.check_stored::<ObjectDetail>();
    golden.check_stored::<UploadRow>();
    golden.check_stored::<PartRow>();
    golden.check_stored::<ManifestRow>();
    golden.check_stored::<BlockRefRow>();
    golden.check_stored::<K2vItemRow>();
    golden.check_stored::<FloorRow>();
    golden.check_stored::<SettingsRow>();
    golden.check_stored::<AdminTokenRow>();
    golden.check_stored::<FeedRow>();
    golden.check_stored::<Acceptor>();
    golden.check_stored::<Marker>();
    golden.check_stored::<Layout>();
    golden.check_stored::<ActiveLayout>();
    golden.check_stored::<LayoutRegister>();
    golden.check_stored::<StagedChanges>();
    golden.check_stored::<Holdings>();
    let problems = golden.finish();
    assert!(problems.is_empty(), "{problems}");
}

#[test]
fn fragments_match_golden_bytes() {
    let plain: Vec<u8> = (0..20_000_u32).map(|n| (n % 251) as u8).collect();
    let (envelope, hash) = (block::encode(&plain, None), Hash::of(&plain));
    let fragments = [0, 1, 2].map(|index| fragment::cut(&envelope, &hash, index).unwrap().unwrap());
    assert_eq!(fragments[2][..7], [2, 2, 0x20, 0x4e, 0, 0, 0]);
    assert_eq!(fragments.each_ref().map(bytes::Bytes::len), [8263, 11_847, 11_847]);
    assert_eq!(
        Hash::of(&fragments.concat()).to_string(),
        "af4bb312fab7ee7cf1a947843137b602b03a7072c6b891eb64b116ce382ba3b6"
    );
}
