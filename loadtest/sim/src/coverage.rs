//! Selects the features of a run at random from its seed, and reports which pairs of features a set of runs has covered.

use super::faults::mix::Kind;
use super::knobs::{Knobs, Signatures, rng};
use super::options::{Options, Redundancy, Workload, name_of};
use super::slow_clients;
use rand::RngExt as _;
use std::collections::BTreeSet;

/// The number of seeds sampled to find out which feature pairs can occur at all.
const SAMPLE_SEEDS: u64 = 5_000;

/// Long enough for tombstones to be collected while faults go on.
const LONG_RUN_SECONDS: u64 = 240;

type Pair = (String, String);

impl Options {
    /// The default options of a seed. Each feature is drawn independently, here or in `Knobs::draw`.
    pub fn drawn(seed: u64) -> Self {
        use {
            Redundancy::{Coding, Copies, Witness},
            Workload::{Conditional, Objects, Versions},
        };
        let random = &mut rng(seed, "features");
        let drawn = Self {
            seed,
            workload: Some([Objects, Objects, Conditional, Versions][random.random_range(0..4)]),
            k2v: random.random_bool(0.25),
            redundancy: [Copies, Copies, Coding, Witness][random.random_range(0..4)],
            accidents: random.random_bool(0.4),
            archive: random.random_bool(0.3),
            commands: random.random_bool(0.4),
            points: random.random_bool(0.5),
            copies: Some(random.random_range(1..=3)),
            fill: random.random_bool(0.3),
            api: random.random_bool(0.4),
            ..Self::default()
        };
        // The other clients have no budget of requests, so a long run would be expensive.
        let may_be_long = drawn.workload == Some(Objects) && !drawn.k2v && !drawn.archive;
        Self { seconds: (may_be_long && random.random_bool(0.3)).then_some(LONG_RUN_SECONDS), ..drawn }
    }
}

fn pairs(options: &Options) -> BTreeSet<Pair> {
    let knobs = Knobs::draw(options);
    let choices = [
        ("workload", name_of(&options.workload())),
        (
            "redundancy",
            if knobs.copies < 3 {
                format!("{} of 3 copies", knobs.copies)
            } else {
                name_of(&knobs.redundancy)
            },
        ),
        ("members", name_of(&knobs.members.kind)),
        ("encryption", name_of(&knobs.encryption.mode)),
        ("dishonest", name_of(&knobs.encryption.dishonesty)),
    ];
    let switches = [
        ("k2v", options.k2v),
        ("api", options.api),
        ("accidents", options.accidents),
        ("full disks", options.fill),
        ("archive", options.archive),
        ("commands", options.commands),
        ("recovery points", options.points),
        ("disk changes", knobs.mix.has(Kind::DiskChange)),
        ("bad sectors", knobs.mix.has(Kind::BadSector)),
        ("versioning", knobs.versions),
        ("monotonic reads", knobs.monotonic),
        ("index shards", knobs.domain.index_shards > 1),
        ("layout changes", knobs.layout_every.is_some()),
        ("signatures from the start", knobs.members.signatures == Signatures::FromStart),
        ("switch to signatures", knobs.members.signatures == Signatures::Later),
        ("gateway pool", knobs.members.has_pool),
        ("lying bridge", knobs.members.liars.len() > 1),
        ("nat", !knobs.nat.hosts.is_empty()),
        ("thin links", knobs.thin.is_some()),
        ("slow clients", slow_clients::are_drawn(options, knobs.thin.is_some())),
        ("feed", knobs.feed.is_some()),
        ("webhook", knobs.feed.is_some_and(|feed| feed.has_webhook)),
        ("replication", knobs.feed.is_some_and(|feed| feed.has_replication)),
    ];
    let choices = choices
        .into_iter()
        .filter(|(_, value)| value != "off")
        .map(|(name, value)| format!("{name} {value}"));
    let switches = switches.into_iter().filter(|(_, is_on)| *is_on).map(|(name, _)| name.to_owned());
    let features: Vec<String> = choices.chain(switches).collect();
    let pairs_with_later_features = |(at, one): (usize, &String)| {
        features[at + 1..].iter().map(|other| (one.clone(), other.clone())).collect::<Vec<_>>()
    };
    features.iter().enumerate().flat_map(pairs_with_later_features).collect()
}

fn possible_pairs() -> BTreeSet<Pair> {
    (0..SAMPLE_SEEDS).flat_map(|seed| pairs(&Options::drawn(seed))).collect()
}

/// Reports how many feature pairs these runs covered. Lists either the covered or the missing pairs, whichever list is shorter.
pub(super) fn describe(runs: impl Iterator<Item = Options>) -> String {
    let (seen, possible_pairs): (BTreeSet<Pair>, _) =
        (runs.flat_map(|options| pairs(&options)).collect(), possible_pairs());
    let (covered, missing) = (&possible_pairs & &seen, &possible_pairs - &seen);
    let (title, listed) =
        if missing.len() <= covered.len() { ("not covered", &missing) } else { ("covered", &covered) };
    let listed: Vec<String> = listed.iter().map(|(one, other)| format!("{one} + {other}")).collect();
    let list = if listed.is_empty() { String::new() } else { format!("; {title}: {}", listed.join(", ")) };
    format!("{} of {} pairs of features were covered{list}", covered.len(), possible_pairs.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn erasure_coding_and_witness_are_combined_with_every_other_feature() {
        let possible_pairs = possible_pairs();
        let partners = |feature: &str| -> BTreeSet<&String> {
            let has_feature = |pair: &&Pair| pair.0 == feature || pair.1 == feature;
            possible_pairs
                .iter()
                .filter(has_feature)
                .map(|(one, other)| if one == feature { other } else { one })
                .collect()
        };
        assert!(partners("redundancy copies").len() > 20);
        for feature in ["redundancy coding", "redundancy witness"] {
            assert_eq!(partners(feature), partners("redundancy copies"));
        }
    }
}
