//! Wire format stability: messages and replies from earlier releases decode, and encode to the same bytes again.

use hayloft_common::sample::Golden;
use hayloft_proto::message::{
    Message, activity, block, bridge, cas, completeness, decode, encode, feed, flow, invalidation, k2v,
    membership, operate, point, recovery, reseal, stale, sync, table,
};

fn check<M: Message>(golden: &mut Golden<'_>) {
    golden.check::<M, _>(M::NAME, |message| encode(message).to_vec(), |bytes| decode(M::NAME, bytes));
    let reply = format!("{}: reply", M::NAME);
    golden.check::<M::Reply, _>(&reply, |reply| encode(reply).to_vec(), |bytes| decode(M::NAME, bytes));
}

macro_rules! check {
    ($golden:ident: $($message:ty),* $(,)?) => {{
        $(check::<$message>(&mut $golden);)*
        [$(<$message>::NAME),*].len()
    }};
}

#[test]
#[expect(clippy::too_many_lines, reason = "one line for each message")]
fn message_and_reply_encodings_are_stable() {
    let mut golden = Golden::new(include_str!("golden/messages.txt"));
    let checked = check! {
        golden:
        block::PutBlock,
        block::ReferBlocks,
        block::GetBlock,
        block::ReportBlock,
        block::FindBlock,
        block::PassBlock,
        block::PutWhole,
        block::AwaitBlock,
        block::WriteAfterBlock,
        block::GetSlice,
        block::ShowShares,
        bridge::AwaitCallers,
        bridge::OpenBridge,
        bridge::ObserveAddress,
        bridge::Punch,
        bridge::ListDirectPeers,
        cas::PrepareRow,
        cas::AcceptRow,
        cas::ReleasePromises,
        cas::MarkDecided,
        cas::ReadPromises,
        completeness::ReadCompleteness,
        feed::ReadEvents,
        feed::CountEvents,
        feed::AwaitChange,
        feed::UseLease,
        flow::ReportUsage,
        k2v::InsertK2v,
        k2v::ReadK2vItems,
        k2v::ReadK2vRange,
        k2v::ReadK2vIndex,
        k2v::ReadK2vTotals,
        k2v::WatchK2v,
        k2v::PollK2v,
        membership::Exchange,
        membership::StageChanges,
        membership::PrepareLayout,
        membership::AcceptLayout,
        membership::LearnLayout,
        membership::ReadInventory,
        membership::ReadStatus,
        membership::ReadReport,
        membership::AnnounceGateway,
        membership::DeregisterGateway,
        membership::ListGateways,
        membership::SyncRoster,
        membership::MergeRoster,
        membership::ReadLayout,
        membership::ReadBandwidth,
        operate::ListWorkers,
        operate::ReadVariables,
        operate::SetVariable,
        operate::LaunchRepair,
        operate::ListBlockErrors,
        operate::ReadBlockInfo,
        operate::RetryBlocks,
        operate::TakeSnapshot,
        operate::ReadFindings,
        recovery::ReadRecovery,
        operate::AcceptDisk,
        operate::SyncCompliance,
        point::ReadPointCoverage,
        point::ReadPointRow,
        point::ReadPointRange,
        point::ListPointKeys,
        point::ReadPointK2vIndex,
        point::GetRetainedBlock,
        point::EnsurePoint,
        recovery::EnablePoints,
        recovery::TakePoint,
        recovery::ReleasePoints,
        reseal::ScanRows,
        stale::ReadStaleRow,
        stale::ReadStaleRange,
        stale::ListStaleKeys,
        sync::ReadAhead,
        sync::ReadTotals,
        sync::ReadLeaves,
        sync::SyncRows,
        sync::HaveBlocks,
        sync::HoldTombstones,
        sync::CollectTombstones,
        sync::ExchangeRounds,
        sync::ReadIncomplete,
        sync::SumReferences,
        sync::WorkDone,
        sync::AreQueued,
        sync::ReadHeads,
        sync::ReadRenewals,
        table::WriteRows,
        table::ReadRow,
        table::ReadRange,
        table::ListKeys,
        table::ReadCounters,
        table::CountLocked,
        table::CheckSpace,
        table::CountKeys,
        table::ReadFolders,
        point::FindDeleted,
        invalidation::AwaitInvalidations,
        k2v::ReadK2vItemsWithin,
        k2v::ReadK2vRangeWithin,
        activity::RecordActivity,
        activity::ReadActivity,
    };
    let sources = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/rpc/src/message")).unwrap();
    let declared = sources.map(|file| std::fs::read_to_string(file.unwrap().path()).unwrap());
    let declared: usize = declared.map(|text| text.matches("\nmessage!(").count()).sum();
    assert_eq!(declared, checked, "this test does not cover every message type");
    let problems = golden.finish();
    assert!(problems.is_empty(), "{problems}");
}
