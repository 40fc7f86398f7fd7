//! Tests of what identifies a problem, and of how long an acceptance holds.

use super::legacy::text_key;
use super::machine_tests::{punch, with_open_ports};
use super::tests::{GB, cluster, healthy_node, id, node, report, stop};
use super::*;
use hayloft_common::capability::{Capability, OldMember, UpgradeRequired};
use hayloft_common::hash::Hash;
use hayloft_gateway_jobs::reseal::Stage;
use hayloft_proto::admin::{Measure, Unit, WarningDetail};
use hayloft_proto::message::evidence::Evidence;

type Change = fn(&mut Facts);

/// Three homes with one gateway and one open port, in the zone `z0`.
fn three_homes() -> Facts {
    let mut facts = with_open_ports(cluster(&[0, 1, 2], 3), &[0]);
    facts.gateway_machines = [("m0".to_owned(), "z0".to_owned())].into();
    facts
}

fn accept_all(facts: &mut Facts) {
    for warning in warnings(facts) {
        facts.accepted.set(&warning, true);
    }
    facts.accepted = serde_json::from_str(&serde_json::to_string(&facts.accepted).unwrap()).unwrap();
}

fn open(facts: &Facts) -> Vec<WarningDetail> {
    assess(facts).warning_details.into_iter().filter(|warning| !warning.is_accepted).collect()
}

fn shrink_disk(facts: &mut Facts, bytes: u64) {
    let disk = &mut report(facts, 1).status.disks[0];
    (disk.available, disk.total) = (bytes, bytes);
}

fn digest(text: &str, length: usize) -> String {
    Hash::of(text.as_bytes()).to_string()[..length].to_owned()
}

/// The record that release 0.5 stores for these warnings.
fn accepted_by_0_5(texts: &[&str]) -> Accepted {
    let keys: Vec<String> = texts.iter().map(|text| digest(&text_key(text), 12)).collect();
    serde_json::from_value(keys.into()).unwrap()
}

const ONLY_BRIDGE: &str = "m0 (00000000) is a single point of failure: it is the only bridge between m1 (01010101) and m2 (02020202). \
    Forward the RPC port of a second machine and set its rpc_public_addr (in a container: HAYLOFT_PUBLIC_ADDRESS, and -p 3901:3901), or \
    add a bridge with `hayloft invite NAME --bridge`.";
const HALF_UPLINK: &str = "Uploads from zone z0 get half of its uplink, because m1 (01010101) and m2 (02020202) have no direct \
    connection. If this lasts for a minute, a router prevents it: forward the RPC port (TCP 3901 by default) to one of them, and set its \
    rpc_public_addr (in a container: HAYLOFT_PUBLIC_ADDRESS, and -p 3901:3901).";
const ONLY_GATEWAY: &str = "Zone z0 is a single point of failure: it has the only gateway, so its failure stops S3 and all alerts. Add one \
    in another zone with `hayloft invite NAME --gateway`.";

#[test]
fn a_problem_has_a_kind_a_subject_and_a_measure() {
    let mut facts = cluster(&[0, 1, 2], 3);
    stop(&mut facts, 2);
    report(&mut facts, 1).status.disks[0].available = GB;
    let problems = assess(&facts).problem_details;
    let keys: Vec<_> =
        problems.iter().map(|problem| (&*problem.key.kind, problem.key.subject.clone())).collect();
    assert_eq!(
        keys,
        [("NodeDown", format!("node:{}", id(2))), ("DiskNearlyFull", format!("node:{}/disk:/data", id(1)))]
    );
    assert_eq!(problems[1].measure, Some(Measure { value: GB, unit: Unit::Bytes, of: Some(100 * GB) }));
    assert_eq!(problems[1].what, "Disk /data on n1 (01010101) is nearly full: 1.0 GB of 100.0 GB left.");
}

#[test]
fn a_site_that_is_the_only_way_in_gives_one_warning_with_one_id() {
    let mut facts = three_homes();
    let [relayed] = &open(&facts)[..] else { panic!("{:?}", open(&facts)) };
    for part in ["only gateway", "only bridge", "half of its uplink", "`hayloft invite m1 --gateway`"] {
        assert!(relayed.text().contains(part), "{relayed:?}");
    }
    punch(&mut facts, 1, 2);
    let [direct] = &open(&facts)[..] else { panic!("{:?}", open(&facts)) };
    assert!(direct.id == relayed.id && !direct.text().contains("uplink"), "{direct:?}");
}

#[test]
fn the_rest_of_an_accepted_warning_stays_accepted_when_a_part_is_remedied() {
    let mut facts = three_homes();
    accept_all(&mut facts);
    facts.gateway_machines.insert("m1".into(), "z1".into());
    assert_eq!((assess(&facts).warnings.len(), open(&facts).len()), (1, 0));
    facts.stopped_gateways.insert("m1".into());
    assert!(open(&facts)[0].advice.contains("The gateway on m1 is down"));
}

#[test]
fn advice_has_real_names() {
    let mut facts = three_homes();
    shrink_disk(&mut facts, 20 * GB);
    let mut texts = assess(&facts).warnings;
    let mut facts = cluster(&[0, 1, 2], 3);
    node(&mut facts, 2).machine = Some("m2".into());
    stop(&mut facts, 2);
    texts.extend(assess(&facts).advice);
    let text = texts.concat();
    assert!(["NAME", "NODE", "SIZE"].iter().all(|placeholder| !text.contains(placeholder)), "{text}");
    assert!(text.contains("invite m2 --replace") && text.contains("assign m1 --capacity 20000MB"), "{text}");
}

#[test]
fn an_accepted_risk_shows_again_when_its_measure_has_doubled() {
    let mut facts = cluster(&[0, 1, 2], 3);
    shrink_disk(&mut facts, 40 * GB);
    accept_all(&mut facts);
    node(&mut facts, 1).hostname = Some("renamed".into());
    for (bytes, shown) in [(60 * GB, 0), (21 * GB, 0), (20 * GB, 1)] {
        shrink_disk(&mut facts, bytes);
        assert_eq!((assess(&facts).warnings.len(), open(&facts).len()), (1, shown));
    }
    accept_all(&mut facts);
    assert_eq!(open(&facts), []);
}

#[test]
fn an_acceptance_covers_no_subject_whose_name_differs_only_in_numbers() {
    let mut facts = cluster(&[0, 1, 2], 3);
    let roles = &mut std::sync::Arc::make_mut(&mut facts.layout).current.roles;
    roles.values_mut().zip(["1st", "2nd", "3rd"]).for_each(|(role, zone)| role.zone = zone.into());
    for zone in ["1st", "2nd"] {
        facts.gateway_machines.insert("paris".into(), zone.into());
        assert_eq!(open(&facts).len(), 1);
        accept_all(&mut facts);
    }
}

#[test]
fn a_merged_warning_is_accepted_if_release_0_5_has_accepted_each_part() {
    let mut facts = three_homes();
    facts.accepted = accepted_by_0_5(&[ONLY_BRIDGE, ONLY_GATEWAY]);
    assert_eq!(open(&facts).len(), 1);
    facts.accepted = accepted_by_0_5(&[ONLY_BRIDGE, HALF_UPLINK, ONLY_GATEWAY]);
    assert_eq!(open(&facts), []);
    let warning = warnings(&facts).remove(0);
    assert!(warning.has_id(&digest(&digest(&text_key(ONLY_GATEWAY), 12), 6)));
    facts.accepted.set(&warning, false);
    assert_eq!(open(&facts).len(), 1);
}

/// Standing risks, each with its text in release 0.5. If one is reworded, its old text moves to `legacy.rs`.
const RISKS_OF_0_5: &[(Change, &str)] = &[
    (|facts| facts.gateway_machines = [("m0".into(), "z0".into())].into(), ONLY_GATEWAY),
    (
        |facts| facts.secret_gateway_zones = [Some("z0".into())].into(),
        "Zone z0 is a single point of failure: it has the only gateway, so its failure stops S3 and all alerts. Start a gateway in another zone.",
    ),
    (
        |facts| *facts = cluster(&[0, 1], 1),
        "The layout keeps only 1 copy, spread over 2 nodes: losing any of them loses data. To keep 2, run `hayloft layout config --copies 2` and apply it.",
    ),
    (
        |facts| *facts = cluster(&[0, 1, 2], 2),
        "The layout keeps only 2 copies: writes fail while any zone is down. To keep 3, run `hayloft layout config --copies 3` and apply it.",
    ),
    (
        |facts| shrink_disk(facts, 20 * GB),
        "Node n1 (01010101) has a capacity of 100.0 GB in the layout, but its disks can hold only 69.1 GB. Add a disk, or lower it with \
         `hayloft layout assign 01010101 --capacity SIZE`.",
    ),
    (
        |facts| report(facts, 1).hosting.get_or_insert_default().limit_bytes = Some(GB),
        "Node n1 (01010101) has a capacity of 100.0 GB in the layout, but its host offers only 1.0 GB. Lower it with `hayloft layout assign \
         01010101 --capacity SIZE`, or have `hayloft capacity SIZE` run on that machine.",
    ),
    (
        |facts| report(facts, 1).used_bytes = Some(101 * GB),
        "Node n1 (01010101) has a capacity of 100.0 GB in the layout, but already stores 101.0 GB. Raise it with `hayloft layout assign \
         01010101 --capacity 201000MB` and apply that, or add a node.",
    ),
    (
        |facts| _ = facts.nodes.insert(id(3), NodeFacts { connected: false, ..healthy_node(3) }),
        "Node n3 (03030303) has no role and is down. If it is gone for good, run `hayloft node forget 03030303`.",
    ),
    (
        |facts| facts.has_recovery_key = true,
        "The recovery key is still on this gateway's machine, and would be lost with it. Anyone who takes the machine could also erase all \
         recovery points. Save it elsewhere with `hayloft recovery-key export`, then delete it here with `hayloft recovery-key remove`.",
    ),
    (
        |facts| facts.is_converting = true,
        "The conversion to a roster is not finished: rpc_secret still gives full access. Run `hayloft init --existing` on n0 (00000000), n1 \
         (01010101), n2 (02020202). Then run `hayloft init --existing --finish`.",
    ),
    (
        |facts| {
            let members = vec![OldMember::Gateway { id: id(9), host: "pi".into() }];
            #[expect(deprecated, reason = "the stored acceptance names it")]
            let requirement = Capability::Shares.into();
            facts.unavailable = vec![UpgradeRequired { requirement, members }];
        },
        "The upgrade is not finished: gateway 09090909 runs an earlier release on pi. Not available until it is: erasure coding and witnesses.",
    ),
    (
        |facts| facts.encryption.gateways_without_key = vec!["lyon".into()],
        "The gateway on lyon has not received the cluster's keys. If this lasts, it may have joined with an expired token: remove it, or if \
         it is yours, run `hayloft rotate --yes`.",
    ),
    (
        |facts| facts.encryption.progress.stage = Stage::Cleanup,
        "The storage nodes still hold plaintext from before the conversion, and are erasing it. That takes about 30 minutes, and needs every \
         node. Recovery points keep theirs until they expire.",
    ),
    (|facts| facts.setting_warnings = vec!["A is set. Unset it.".into()], "A is set. Unset it."),
    (
        |facts| {
            let warnings = vec!["B is set. Unset it.".into()];
            report(facts, 1).evidence = Some(Evidence { is_current: true, warnings, ..Evidence::default() });
        },
        "Node n1 (01010101) reports: B is set. Unset it.",
    ),
];

#[test]
fn the_acceptances_of_release_0_5_hold() {
    for (cause, text) in RISKS_OF_0_5 {
        let mut facts = cluster(&[0, 1, 2], 3);
        cause(&mut facts);
        assert_eq!(open(&facts).len(), 1, "{text}");
        facts.accepted = accepted_by_0_5(&[text]);
        assert_eq!(open(&facts), [], "{text}");
    }
}
