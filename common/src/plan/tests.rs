//! Tests of capacity planning. They compare the closed-form estimates with worked examples and with the Monte Carlo simulation.

use super::year::DAY_SECS;
use super::*;

const TB: u64 = 1_000_000_000_000;

/// A request with one node per site, given its disk sizes in TB. A site without disks is a witness.
fn request(sites: &[&[u64]]) -> PlanRequest {
    let site = |(i, disks): (usize, &&[u64])| PlanSite {
        name: format!("site{i}"),
        nodes: vec![disks.iter().map(|size| size * TB).collect()],
        witness: disks.is_empty(),
        ..PlanSite::default()
    };
    PlanRequest { sites: sites.iter().enumerate().map(site).collect(), ..PlanRequest::default() }
}

fn three_sites() -> PlanRequest {
    request(&[&[8], &[8], &[8]])
}

fn estimated(request: &PlanRequest, scheme: Scheme) -> SchemeEstimate {
    estimate(scheme, &place(request, scheme).unwrap(), &request.assumptions)
}

#[track_caller]
fn assert_near(found: f64, expected: f64, tolerance: f64) {
    assert!((found / expected - 1.0).abs() <= tolerance, "{found} is not {expected}");
}

#[test]
fn usable_space_is_that_of_the_layout() {
    let unequal = request(&[&[4], &[8], &[8]]);
    for (request, scheme, terabytes) in [
        (&three_sites(), Scheme::OneCopy, 24.0),
        (&three_sites(), Scheme::TwoCopies, 12.0),
        (&three_sites(), Scheme::ThreeCopies, 8.0),
        (&three_sites(), Scheme::Coded, 16.0),
        (&unequal, Scheme::ThreeCopies, 4.0),
        (&unequal, Scheme::Coded, 12.0),
        (&request(&[&[8], &[4, 4], &[]]), Scheme::Witness, 8.0),
    ] {
        assert_near(estimated(request, scheme).usable_bytes as f64 / 1e12, terabytes, 0.015);
    }
    let note = estimated(&unequal, Scheme::Coded).note.unwrap();
    assert!(note.contains("survives one loss, not two") && note.contains("two whole copies"), "{note}");
}

#[test]
fn schemes_that_do_not_apply_have_a_reason() {
    let reasons = |sites: &[&[u64]]| -> Vec<String> {
        let excluded = plan(&request(sites)).unwrap().excluded;
        excluded.iter().map(|scheme| format!("{} {}", scheme.name, scheme.reason)).collect()
    };
    let expected = [
        "2 copies + witness needs a witness at a third site",
        "coded 2+1 needs 3 sites with disks, not 2",
        "3 copies needs 3 storage nodes with disks, not 2",
        "5 copies needs 5 storage nodes with disks, not 2",
    ];
    assert_eq!(reasons(&[&[8], &[8]]), expected);
    assert_eq!(reasons(&[&[8], &[8], &[]]), expected[1..]);
    assert_eq!(reasons(&[&[8]]).len(), 5);
}

#[test]
fn losses_match_the_formula() {
    // A site fails 0.03 times a year. It then lacks data until the disk or site has been replaced and refilled.
    let degraded_fraction =
        |refill_days: f64| (0.02 * (7.0 + refill_days) + 0.01 * (30.0 + refill_days)) / 365.25;
    let (slow, fast) = (degraded_fraction(29.63), degraded_fraction(14.81));
    let pair = request(&[&[8], &[8], &[]]);
    assert_near(estimated(&pair, Scheme::Witness).yearly_loss, 2.0 * 0.03 * slow, 0.01);
    assert_near(estimated(&three_sites(), Scheme::Coded).yearly_loss, 6.0 * 0.03 * slow, 0.01);
    assert_near(estimated(&three_sites(), Scheme::ThreeCopies).yearly_loss, 3.0 * 0.03 * fast * fast, 0.01);
    let single_site = estimated(&request(&[&[8]]), Scheme::OneCopy);
    assert_near(single_site.yearly_loss, 0.0296, 0.01);
    assert_near(single_site.yearly_block_loss, 0.0296, 0.01);
    assert_eq!(single_site.disk_repair_secs, None);
}

#[test]
fn copies_in_one_site_survive_disks_but_not_the_site() {
    let mut one_site = request(&[&[8]]);
    one_site.sites[0].nodes = vec![vec![8 * TB]; 3];
    let found = estimated(&one_site, Scheme::ThreeCopies);
    assert_eq!((found.survives_sites, found.survives_disks, found.site_repair_secs), (0, 2, None));
    assert_near(found.yearly_loss, 0.01, 0.01);
    assert_near(found.rates.repair_bytes_per_sec.unwrap(), 100e6, 1e-9);
    let coded = estimated(&three_sites(), Scheme::Coded);
    assert_eq!((coded.survives_sites, coded.survives_disks), (1, 1));
}

#[test]
fn a_witness_keeps_writes_available() {
    let mut sites = request(&[&[8], &[8], &[]]);
    (sites.assumptions.disk_failure_rate, sites.assumptions.site_loss_rate) = (0.0, 0.0);
    let (pair, witness) = (estimated(&sites, Scheme::TwoCopies), estimated(&sites, Scheme::Witness));
    assert_near(pair.hours_without_writes, (1.0 - 0.99 * 0.99) * YEAR_HOURS, 1e-6);
    assert_near(pair.hours_without_reads, 1e-4 * YEAR_HOURS, 1e-6);
    // Two or three of the three sites are offline.
    let without_quorum = (3.0 * 1e-4 * 0.99 + 1e-6) * YEAR_HOURS;
    assert_near(witness.hours_without_writes, without_quorum, 0.01);
    assert_near(witness.hours_without_reads, without_quorum, 0.01);
}

#[test]
fn rates_follow_the_uplinks_and_the_resync_bandwidth() {
    let mut sites = three_sites();
    sites.assumptions.repair_share = 1.0;
    let repair = |sites: &PlanRequest, scheme| rates(sites, scheme).unwrap().repair_bytes_per_sec.unwrap();
    assert_near(repair(&sites, Scheme::ThreeCopies), 10e6, 1e-9);
    assert_near(repair(&sites, Scheme::Coded), 5e6, 1e-9);
    assert_near(rates(&sites, Scheme::Coded).unwrap().download_bytes_per_sec.unwrap(), 20e6, 1e-9);
    assert_eq!(rates(&sites, Scheme::ThreeCopies).unwrap().download_bytes_per_sec, None);

    // Whole copies are fetched at the sum of the uplinks. Rebuilding a fragment needs both other sites, so the slower uplink is the limit.
    sites.sites[0].uplink_bits_per_sec = Some(8_000_000);
    assert_near(repair(&sites, Scheme::ThreeCopies), 6e6, 1e-9);
    assert_near(repair(&sites, Scheme::Coded), 1e6, 1e-9);

    sites.assumptions.resync_bytes_per_sec = Some(1_000_000);
    assert_near(repair(&sites, Scheme::ThreeCopies), 1e6, 1e-9);
    assert_near(repair(&sites, Scheme::Coded), 0.5e6, 1e-9);
}

/// The failure rates are inflated so that losses are frequent, but not so much that the closed form overcounts significantly.
#[test]
fn the_closed_form_is_within_ten_percent_of_the_monte_carlo_run() {
    for (mut request, scheme, disk_failure_rate, site_loss_rate) in [
        (request(&[&[8], &[8]]), Scheme::OneCopy, 0.02, 0.01),
        (request(&[&[8], &[8], &[]]), Scheme::Witness, 0.15, 0.05),
        (request(&[&[4], &[6, 2], &[8]]), Scheme::Coded, 0.1, 0.05),
        (three_sites(), Scheme::ThreeCopies, 1.0, 0.05),
    ] {
        request.assumptions = PlanAssumptions {
            disk_failure_rate,
            site_loss_rate,
            bad_sector_rate: disk_failure_rate,
            disk_wait_secs: 20 * DAY_SECS,
            ..PlanAssumptions::default()
        };
        let (closed_form, run) = (estimated(&request, scheme), simulate(&request, scheme, 1, 1500).unwrap());
        for (expected, found) in
            [(closed_form.yearly_loss, run.loss), (closed_form.yearly_block_loss, run.block_loss)]
        {
            assert!(found.cases >= 1500, "{scheme}: {run:?}");
            assert!((found.yearly / expected - 1.0).abs() < 0.1, "{scheme}: {expected}, {run:?}");
        }
    }
}

#[test]
fn a_run_depends_only_on_its_seed() {
    let run = |seed| simulate(&three_sites(), Scheme::Coded, seed, 5).unwrap();
    assert_eq!(run(1), run(1));
    assert_ne!(run(1), run(2));
}

#[test]
fn invalid_requests_get_specific_errors() {
    let error_after = |change: fn(&mut PlanRequest)| {
        let mut request = three_sites();
        change(&mut request);
        plan(&request).unwrap_err().to_string()
    };
    for (message, expected) in [
        (error_after(|it| it.sites.clear()), "no site with disks"),
        (error_after(|it| it.sites[0].name.clear()), "name is empty"),
        (error_after(|it| it.sites[0].name = "site1".into()), "two sites are named"),
        (error_after(|it| it.sites[0].nodes.clear()), "has no disks"),
        (error_after(|it| it.sites[0].nodes = vec![vec![0]]), "size 0"),
        (error_after(|it| it.sites[0].nodes = vec![vec![u64::MAX; 2]]), "too large"),
        (error_after(|it| it.sites[0].nodes = vec![vec![TB]; MAX_NODES]), "too many"),
        (error_after(|it| it.sites[0].uplink_bits_per_sec = Some(0)), "uplink of site"),
        (error_after(|it| (it.sites[0].witness, it.sites[1].witness) = (true, true)), "several witnesses"),
        (error_after(|it| it.assumptions.disk_failure_rate = f64::NAN), "disk failure rate"),
        (error_after(|it| it.assumptions.site_downtime = -0.1), "site downtime"),
        (error_after(|it| it.assumptions.repair_share = 0.0), "for repair"),
        (
            error_after(|it| it.sites[0] = PlanSite { name: "\u{1b}[2J".into(), ..PlanSite::default() }),
            "\\u{1b}",
        ),
    ] {
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn extreme_requests_give_estimates_in_range() {
    let best_case = PlanAssumptions {
        disk_failure_rate: 0.0,
        bad_sector_rate: 0.0,
        site_loss_rate: 0.0,
        site_downtime: 0.0,
        disk_wait_secs: 0,
        ..PlanAssumptions::default()
    };
    let worst_case = PlanAssumptions {
        disk_failure_rate: 1.0,
        site_downtime: 1.0,
        uplink_bits_per_sec: 1000,
        repair_share: 1e-6,
        ..PlanAssumptions::default()
    };
    for assumptions in [best_case, worst_case] {
        let request = PlanRequest { assumptions, ..request(&[&[10_000], &[1, 1, 1], &[8], &[8], &[8]]) };
        let schemes = plan(&request).unwrap().schemes;
        assert_eq!(schemes.len(), 5);
        for found in schemes {
            let downtime = [found.hours_without_reads, found.hours_without_writes].map(|it| it / YEAR_HOURS);
            for fraction in [found.yearly_loss, found.yearly_block_loss].iter().chain(&downtime) {
                assert!((0.0..1.000_001).contains(fraction), "{found:?}");
            }
            assert!(found.disk_repair_secs.is_none_or(f64::is_finite), "{found:?}");
        }
    }
    let no_failures =
        simulate(&PlanRequest { assumptions: best_case, ..three_sites() }, Scheme::Coded, 1, 10).unwrap();
    assert_eq!((no_failures.loss.cases, no_failures.block_loss.cases), (0, 0));
}

#[test]
fn an_assumption_cites_its_source_only_for_the_default() {
    let stated = PlanAssumptions { disk_failure_rate: 0.07, ..PlanAssumptions::default() }.stated();
    assert_eq!((stated[0].value.as_str(), stated[0].source.as_str()), ("7 % a year", "given"));
    assert!(PlanAssumptions::default().stated()[0].source.contains("Backblaze"));
}

#[test]
fn a_site_with_half_of_the_nodes_is_noted() {
    for (mut sites, scheme) in
        [(three_sites(), Scheme::Coded), (request(&[&[8], &[8], &[]]), Scheme::Witness)]
    {
        assert!(!estimated(&sites, scheme).note.unwrap().contains("majority"));
        sites.sites[0].nodes.push(vec![4 * TB]);
        assert!(estimated(&sites, scheme).note.unwrap().contains("majority"));
    }
}

/// Gives a gateway, and an open port, only to the sites with these indexes.
fn with_network(mut request: PlanRequest, gateways: &[usize], open: &[usize]) -> PlanRequest {
    for (i, site) in request.sites.iter_mut().enumerate() {
        (site.no_gateway, site.no_open_port) = (!gateways.contains(&i), !open.contains(&i));
    }
    request
}

#[test]
fn downtime_counts_gateways_and_bridges() {
    let all = &[0, 1, 2][..];
    // A site is offline 1 % of the time, and a given pair of sites 0.01 %.
    for (gateways, open, off_site_bridges, percent) in [
        (all, all, 0, 0.03),
        (&[0, 1], &[0, 1], 0, 0.03),
        (&[0], &[0], 0, 1.01),
        (&[0], all, 0, 1.01),
        (all, &[0], 0, 1.01),
        (&[0], &[1], 0, 1.99),
        (all, &[], 1, 1.03),
        (all, &[0], 1, 0.04),
        (&[0], &[0], 1, 1.01),
    ] {
        let mut sites = with_network(three_sites(), gateways, open);
        sites.off_site.bridges = off_site_bridges;
        (sites.assumptions.disk_failure_rate, sites.assumptions.site_loss_rate) = (0.0, 0.0);
        let found = estimated(&sites, Scheme::ThreeCopies);
        assert_near(found.hours_without_writes, percent / 100.0 * YEAR_HOURS, 0.001);
        assert_near(found.hours_without_reads, percent / 100.0 * YEAR_HOURS, 0.001);
    }
    assert_eq!(plan(&with_network(three_sites(), &[], all)), Err(PlanError::NoGateway));
    assert_eq!(plan(&with_network(three_sites(), all, &[])), Err(PlanError::NoOpenPort));
}

#[test]
fn a_site_that_serves_by_itself_needs_no_bridge() {
    let (single_site, pair) = (request(&[&[8]]), request(&[&[8], &[8]]));
    assert_eq!(
        estimated(&single_site, Scheme::OneCopy),
        estimated(&with_network(single_site, &[0], &[]), Scheme::OneCopy)
    );
    assert_eq!(
        estimated(&pair, Scheme::TwoCopies),
        estimated(&with_network(pair, &[0, 1], &[0]), Scheme::TwoCopies)
    );
}

#[test]
fn repair_between_sites_without_an_open_port_uses_the_uplink_of_the_bridge() {
    for scheme in [Scheme::ThreeCopies, Scheme::Coded] {
        let with = |open: &[usize]| estimated(&with_network(three_sites(), &[0], open), scheme);
        let (one, two) = (with(&[0]), with(&[0, 1]));
        assert_eq!(two.disk_repair_secs, with(&[0, 1, 2]).disk_repair_secs);
        assert_near(one.disk_repair_secs.unwrap(), 2.0 * two.disk_repair_secs.unwrap(), 1e-9);
        assert!(one.yearly_loss > two.yearly_loss);
    }
}
