//! Layout changes (applying, queueing, conflicts, progress, skipping dead nodes) through the admin API of real gateways, against the storage nodes'
//! real layout registers.
use crate::layout_support::{Node, admin, apply, call, gateway, nodes, nodes_of_releases, ok, stage};
use hayloft_gateway_testing::waiting::until;
use hayloft_proto::admin::Endpoint::{
    CancelClusterLayoutChange, ClusterLayoutSkipDeadNodes, GetClusterLayout, GetClusterLayoutHistory,
    PreviewClusterLayoutChanges, RevertClusterLayout, UpdateClusterLayout,
};
use http::StatusCode;
use serde_json::{Value, json};
use std::sync::Arc;

const RF2: fn() -> Value = || json!({"replicationFactor": 2});

fn lines(response: &Value) -> String {
    serde_json::from_value::<Vec<String>>(response["message"].clone()).unwrap().join("\n")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_layout_is_in_force_at_once_later_ones_move_and_queue() {
    let nodes = nodes(4).await;
    let admin = admin(&gateway(&nodes).await);
    stage(&admin, &[&nodes[0], &nodes[1]], &[], RF2()).await;
    let (status, response) = apply(&admin, 1).await;
    assert_eq!((status, &response["state"]), (StatusCode::OK, &json!("inForce")), "{response}");
    let (status, response) = apply(&admin, 2).await;
    assert_eq!(
        (status, &response["code"]),
        (StatusCode::BAD_REQUEST, &json!("InvalidLayout")),
        "nothing staged"
    );

    stage(&admin, &[&nodes[2]], &[&nodes[0]], json!({})).await;
    let (status, response) = apply(&admin, 1).await;
    assert_eq!((status, &response["code"]), (StatusCode::CONFLICT, &json!("LayoutConflict")));
    let (_, response) = apply(&admin, 2).await;
    assert_eq!(response["state"], "moving", "{response}");
    assert_eq!(response["layout"]["stagedRoleChanges"], json!([]), "what is applied is no longer staged");

    stage(&admin, &[&nodes[3]], &[], json!({"replicationFactor": 3})).await;
    let preview = ok(&admin, PreviewClusterLayoutChanges, json!({})).await;
    assert_eq!(preview["newLayout"]["version"], 3);
    assert!(
        lines(&preview).contains("Copies of each partition: 2 before, 3 after; 256 are made and 0 dropped")
    );
    let (_, response) = apply(&admin, 3).await;
    assert_eq!(response["state"], "queued", "{response}");
    let (status, _) = apply(&admin, 3).await;
    assert_eq!(status, StatusCode::CONFLICT);
    let current = ok(&admin, GetClusterLayout, json!({})).await;
    assert_eq!(
        (&current["version"], current["roles"].as_array().unwrap().len()),
        (&json!(3), 3),
        "the newest"
    );

    let history = ok(&admin, GetClusterLayoutHistory, json!({})).await;
    assert_eq!((&history["currentVersion"], &history["phase"]), (&json!(2), &json!("introduced")));
    let states = |of: &str| -> Vec<(Value, Value)> {
        let all = history[of].as_array().unwrap().iter();
        all.map(|version| (version["version"].clone(), version["status"].clone())).collect()
    };
    assert_eq!(states("versions"), [(json!(2), json!("Current")), (json!(1), json!("Draining"))]);
    assert_eq!(states("queued"), [(json!(3), json!("Queued"))]);

    for _ in 0..5 {
        nodes[3].advance().await;
    }
    let history = ok(&admin, GetClusterLayoutHistory, json!({})).await;
    assert_eq!((&history["currentVersion"], &history["phase"]), (&json!(3), &json!("stable")));
    assert_eq!((&history["nodes"], &history["updateTrackers"]), (&json!([]), &Value::Null));
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_two_concurrent_applies_wins_and_the_other_gets_a_conflict() {
    let nodes = nodes(4).await;
    let admins = [admin(&gateway(&nodes).await), admin(&gateway(&nodes).await)];
    stage(&admins[0], &[&nodes[0], &nodes[1]], &[], RF2()).await;
    let check = |first: (StatusCode, Value), second: (StatusCode, Value)| {
        let won = [&first, &second].iter().filter(|(status, _)| *status == StatusCode::OK).count();
        assert_eq!(won, 1, "{first:?} {second:?}");
        let (status, response) = if first.0 == StatusCode::OK { second } else { first };
        assert_eq!(
            (status, &response["code"]),
            (StatusCode::CONFLICT, &json!("LayoutConflict")),
            "{response}"
        );
    };
    // The same changes are staged everywhere: both compute the same layout, and yet only one applies it.
    let (first, second) = tokio::join!(apply(&admins[0], 1), apply(&admins[1], 1));
    check(first, second);
    for version in 2..8 {
        let (adding, removing) = if version % 2 == 0 { (2, 3) } else { (3, 2) };
        let removing = if version == 2 { Vec::new() } else { vec![&nodes[removing]] };
        stage(&admins[0], &[&nodes[adding]], &removing, json!({})).await;
        let (first, second) = tokio::join!(apply(&admins[0], version), apply(&admins[1], version));
        check(first, second);
        let current = ok(&admins[1], GetClusterLayout, json!({})).await;
        assert_eq!((&current["version"], &current["stagedRoleChanges"]), (&json!(version), &json!([])));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_phase_that_ends_meanwhile_is_no_conflict() {
    let nodes = nodes(3).await;
    let admin = admin(&gateway(&nodes).await);
    stage(&admin, &[&nodes[0], &nodes[1]], &[], RF2()).await;
    assert_eq!(apply(&admin, 1).await.0, StatusCode::OK);
    for version in 2..7 {
        let (adding, removing) = if version % 2 == 0 { (2, 1) } else { (1, 2) };
        stage(&admin, &[&nodes[adding]], &[&nodes[removing]], json!({})).await;
        let advance = async {
            if version > 2 {
                nodes[0].advance().await;
            }
        };
        let ((status, response), ()) = tokio::join!(apply(&admin, version), advance);
        assert_eq!(status, StatusCode::OK, "{response}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_nodes_are_skipped_if_enough_copies_are_left() {
    let nodes = nodes(5).await;
    let core = gateway(&nodes).await;
    let admin = admin(&core);
    let (status, response) = call(&admin, ClusterLayoutSkipDeadNodes, json!({"version": 1})).await;
    assert_eq!((status, &response["code"]), (StatusCode::BAD_REQUEST, &json!("NothingToSkip")), "{response}");
    stage(&admin, &[&nodes[0], &nodes[1], &nodes[2]], &[], json!({"replicationFactor": 3})).await;
    assert_eq!(apply(&admin, 1).await.0, StatusCode::OK);
    for node in &nodes[..3] {
        node.membership.set_progress(1, 0, 0);
    }
    let has_synced =
        |node: &&Arc<Node>| core.membership.progress().get(&node.id).is_some_and(|of| of.synced == 1);
    until("three copies are complete", async || nodes.iter().filter(has_synced).count() == 3).await;
    stage(&admin, &[&nodes[3]], &[&nodes[0]], json!({})).await;
    assert_eq!(apply(&admin, 2).await.0, StatusCode::OK);
    let (_, response) = call(&admin, ClusterLayoutSkipDeadNodes, json!({"version": 2})).await;
    assert!(response["message"].as_str().unwrap().contains("none can be skipped"), "{response}");

    nodes[0].kill().await;
    let (status, _) = call(&admin, ClusterLayoutSkipDeadNodes, json!({"version": 1})).await;
    assert_eq!(status, StatusCode::CONFLICT, "another change is under way");
    let response = ok(&admin, ClusterLayoutSkipDeadNodes, json!({"version": 2})).await;
    assert_eq!(response["partitionsAtRisk"], 0, "{response}");
    assert_eq!(response["syncUpdated"], json!([nodes[0].id]));
    let history = ok(&admin, GetClusterLayoutHistory, json!({})).await;
    let rows = history["nodes"].as_array().unwrap();
    let row = rows.iter().find(|row| row["id"] == json!(nodes[0].id)).unwrap();
    assert_eq!((&row["skipped"], &row["waitedFor"]), (&json!(true), &json!(false)));
}

#[tokio::test(flavor = "multi_thread")]
async fn skipping_that_risks_data_is_refused_unless_it_is_accepted() {
    let nodes = nodes(4).await;
    let admin = admin(&gateway(&nodes).await);
    stage(&admin, &[&nodes[0], &nodes[1], &nodes[2]], &[], RF2()).await;
    assert_eq!(apply(&admin, 1).await.0, StatusCode::OK);
    stage(&admin, &[&nodes[3]], &[&nodes[0]], json!({})).await;
    assert_eq!(apply(&admin, 2).await.0, StatusCode::OK);
    nodes[0].kill().await;
    let (status, response) = call(&admin, ClusterLayoutSkipDeadNodes, json!({"version": 2})).await;
    assert_eq!((status, &response["code"]), (StatusCode::BAD_REQUEST, &json!("DataAtRisk")), "{response}");
    assert!(response["message"].as_str().unwrap().contains(&nodes[0].id.short()), "{response}");
    let history = ok(&admin, GetClusterLayoutHistory, json!({})).await;
    assert!(history["nodes"].as_array().unwrap().iter().all(|row| row["skipped"] == false));

    let accepted = json!({"version": 2, "allowMissingData": true});
    let response = ok(&admin, ClusterLayoutSkipDeadNodes, accepted).await;
    assert!(response["partitionsAtRisk"].as_u64().unwrap() > 0);
    assert!(lines(&response).contains("At risk:"), "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn reverting_drops_what_is_staged_and_nothing_that_was_applied() {
    let nodes = nodes(3).await;
    let admin = admin(&gateway(&nodes).await);
    stage(&admin, &[&nodes[0], &nodes[1]], &[], RF2()).await;
    assert_eq!(apply(&admin, 1).await.0, StatusCode::OK);
    stage(&admin, &[&nodes[2]], &[&nodes[1]], json!({})).await;
    assert_eq!(apply(&admin, 2).await.0, StatusCode::OK);
    stage(&admin, &[&nodes[1]], &[], json!({"zoneRedundancy": {"atLeast": 1}})).await;
    let layout = ok(&admin, RevertClusterLayout, json!({})).await;
    assert_eq!((&layout["version"], &layout["stagedRoleChanges"]), (&json!(2), &json!([])));
    assert_eq!(layout["stagedParameters"], Value::Null);
    // Applying the former roles queues a change that undoes this one.
    stage(&admin, &[&nodes[1]], &[&nodes[2]], json!({})).await;
    let (_, response) = apply(&admin, 3).await;
    assert_eq!(response["state"], "queued");
    let unknown = json!({"roles": [{"id": "ab".repeat(32), "remove": true}]});
    let (status, _) = call(&admin, UpdateClusterLayout, unknown).await;
    assert_eq!(status, StatusCode::BAD_REQUEST, "a node without a role cannot lose it");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_node_of_a_coded_layout_is_replaced() {
    let nodes = nodes(4).await;
    let admin = admin(&gateway(&nodes).await);
    let coding = json!({"replicationFactor": 3, "coding": true});
    stage(&admin, &[&nodes[0], &nodes[1], &nodes[2]], &[], coding).await;
    let (_, response) = apply(&admin, 1).await;
    let usable = (&response["layout"]["usableBytes"], &response["layout"]["codedUsableBytes"]);
    assert_eq!(usable, (&json!(1_u64 << 40), &json!(2_u64 << 40)), "{response}");
    nodes[2].kill().await;
    stage(&admin, &[&nodes[3]], &[&nodes[2]], json!({})).await;
    let (status, response) = apply(&admin, 2).await;
    assert_eq!(
        (status, &response["statistics"]["changedShares"]),
        (StatusCode::OK, &json!(256)),
        "{response}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_is_cancelled_with_its_queue_until_reads_have_moved() {
    let nodes = nodes_of_releases(&["0.6.0"; 4]).await;
    let admin = admin(&gateway(&nodes).await);
    let cancel =
        async |version: u64| call(&admin, CancelClusterLayoutChange, json!({"version": version})).await;
    stage(&admin, &[&nodes[0], &nodes[1]], &[], RF2()).await;
    let (_, first) = apply(&admin, 1).await;
    assert_eq!(cancel(1).await.1["code"], "CannotCancel");
    for (version, node) in [(2, &nodes[2]), (3, &nodes[3])] {
        stage(&admin, &[node], &[], json!({"replicationFactor": 3})).await;
        assert_eq!(apply(&admin, version).await.0, StatusCode::OK);
    }
    assert_eq!(cancel(3).await.0, StatusCode::CONFLICT);
    let (_, response) = cancel(2).await;
    assert!(lines(&response).contains("The queued version 3 is discarded."), "{response}");
    let layout = ok(&admin, GetClusterLayout, json!({})).await;
    assert_eq!((&layout["version"], &layout["roles"]), (&json!(4), &first["layout"]["roles"]));
    assert_eq!(layout["parameters"], first["layout"]["parameters"]);
    assert!(cancel(4).await.1["message"].as_str().unwrap().contains("already returns"));
    nodes[0].advance().await;
    assert!(cancel(4).await.1["message"].as_str().unwrap().contains("reads use the new layout"));
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelling_needs_release_0_6_and_a_majority_of_the_former_nodes() {
    for (release, is_down, reason) in
        [("0.5.0", false, "runs 0.5.0 on home1"), ("0.6.0", true, "too few of the remaining")]
    {
        let nodes = nodes_of_releases(&["0.6.0", release, "0.6.0"]).await;
        let admin = admin(&gateway(&nodes).await);
        stage(&admin, &[&nodes[0], &nodes[1]], &[], RF2()).await;
        assert_eq!(apply(&admin, 1).await.0, StatusCode::OK);
        stage(&admin, &[&nodes[2]], &[&nodes[1]], json!({})).await;
        assert_eq!(apply(&admin, 2).await.0, StatusCode::OK);
        if is_down {
            nodes[1].kill().await;
        }
        let (_, response) = call(&admin, CancelClusterLayoutChange, json!({"version": 2})).await;
        assert!(response["message"].as_str().unwrap().contains(reason), "{response}");
        assert_eq!(ok(&admin, GetClusterLayout, json!({})).await["version"], 2);
    }
}
