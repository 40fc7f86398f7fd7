//! Seed-derived settings for `--shares` runs, which test erasure coding and witness nodes. The cluster is small and its timers are short, so that a
//! seed is cheap.

use super::share_settings::{CAPACITIES, Loss, Shape, ShareKnobs, Trigger};
use super::{HostKnobs, Knobs, MemberKnobs, ZONES, clock_offset, pick, rng};
use crate::faults::mix::Mix;
use crate::net::HostId;
use crate::options::{Bug, Encryption, Members, Options};
use hayloft_storage::workers::Settings;
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::time::Duration;

const DAY: Duration = Duration::from_hours(24);

impl ShareKnobs {
    fn draw(random: &mut StdRng, bug: Option<Bug>, nodes: usize) -> Self {
        use Shape::{Copies, Halves, Mixed, Witness};
        // Most planted bugs need fragments.
        let shapes: &[Shape] = if bug.is_some() {
            &[Halves, Mixed]
        } else {
            &[Copies, Halves, Halves, Mixed, Mixed, Witness, Witness]
        };
        let shape = pick(random, shapes);
        let small_zone = random.random_range(0..ZONES);
        let small = if shape == Mixed { pick(random, &CAPACITIES[..2]) } else { CAPACITIES[2] };
        let capacity = |host: usize| {
            let in_zone = (0..nodes).filter(|other| other % ZONES == host % ZONES).count() as u64;
            (if host % ZONES == small_zone { small } else { CAPACITIES[2] }) / in_zone
        };
        let losses = [Loss::BitRot, Loss::Disk, Loss::Metadata, Loss::Snapshot, Loss::Skipped];
        let needs_changes = matches!(bug, Some(Bug::PhaseSkipsHolder | Bug::FetchReplacesFragment));
        let min_changes = if needs_changes { 2 } else { u32::from(shape == Copies) };
        Self {
            shape,
            capacities: (0..nodes).map(capacity).collect(),
            spool: pick(random, &[128 << 10, 1 << 30]),
            compression: (0..2).map(|_| pick(random, &[None, Some(1), Some(3)])).collect(),
            coded: pick(random, &[0.5, 0.8, 1.0]),
            changes: pick(random, &[0, 0, 1, 1, 2]).max(min_changes),
            trim_crashes: pick(random, &[0, 0, 1, 3]),
            flips_bits: random.random_bool(0.2) || bug == Some(Bug::ParityUnchecked),
            has_large_upload: random.random_bool(0.06),
            loss: random.random_bool(0.25).then(|| pick(random, &losses)),
            // A layout change needs a majority of the nodes, so two of four must not be destroyed.
            destroyed_zone: random.random_range(usize::from(nodes == 4)..ZONES),
            trigger: pick(random, &[Trigger::Acknowledgement, Trigger::Trim, Trigger::Phase]),
            spare: nodes,
            replacement: nodes + 1,
        }
    }
}

impl Knobs {
    /// Overrides the settings of an ordinary run, except for the latencies and the daemons' limits.
    pub(super) fn draw_shares(&mut self, options: &Options) {
        let random = &mut rng(options.seed, "shares");
        let nodes = pick(random, &[3, 3, 3, 3, 4, 5]);
        let shares = ShareKnobs::draw(random, options.bug, nodes);
        // Keep the spare out of the zone that will be destroyed, so that a majority of the nodes survives.
        let spare_zone = (shares.destroyed_zone + random.random_range(1..ZONES)) % ZONES;
        let zones = (0..nodes).map(|host| host % ZONES).chain([spare_zone, shares.destroyed_zone]);
        self.storage = zones.map(|zone| HostKnobs { zone, clock_offset: clock_offset(random) }).collect();
        self.gateways.truncate(shares.compression.len());
        self.roles = nodes;
        self.partition_bits = pick(random, &[2, 2, 3]);
        self.disks = pick(random, &[1, 1, 2]);
        (self.clients, self.keys, self.budget) = (2, random.random_range(4..=8), 50);
        self.seconds = options.seconds.unwrap_or(20);
        self.fault_every = pick(random, &[None, Some(3), Some(6), Some(10)]).map(Duration::from_secs);
        self.mix = Mix::for_shares(random);
        (self.victims, self.layout_every) = (None, None);
        (self.layout_churn, self.versions, self.large_parts, self.collects_uncommitted) =
            (false, false, false, false);
        self.rounds = 1 + u32::from(shares.loss.is_some());
        self.domain.block_size = pick(random, &[16 << 10, 20 << 10, 33 << 10, 48 << 10]);
        if shares.has_large_upload {
            self.domain.block_size = 128 << 10;
        }
        self.domain.block_ram_buffer_max = 16 * self.domain.block_size;
        self.domain.index_shards = 1;
        self.rpc.data_frame = self.rpc.data_frame.max(16 << 10);
        self.workers = Settings {
            anti_entropy_interval: Duration::from_secs(pick(random, &[8, 15])),
            drop_delay: Duration::from_secs(pick(random, &[0, 1])),
            takeover_delay: Duration::from_secs(1),
            block_grace: Duration::from_millis(pick(random, &[0, 500, 1_000, 2_000])),
            // Keep tombstones: collecting them takes minutes, and ordinary runs already test it.
            tombstone_delay: DAY,
            down_after: Duration::from_secs(5),
            scrub_interval: if random.random_bool(0.1) { Duration::from_mins(1) } else { DAY },
            ..self.workers.clone()
        };
        let drawn = if random.random_bool(0.25) { Encryption::On } else { Encryption::Off };
        self.encryption.mode = options.encryption().unwrap_or(drawn);
        let kind = if self.encryption.mode == Encryption::Off { Members::Secret } else { Members::Roster };
        self.members = MemberKnobs { kind, ..MemberKnobs::default() };
        self.shares = Some(shares);
    }

    /// Whether a node is switched off when the run begins.
    pub(crate) fn is_spare(&self, host: HostId) -> bool {
        self.shares.as_ref().is_some_and(|shares| [shares.spare, shares.replacement].contains(&host))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::knobs::WITNESS_ZONE;
    use std::collections::BTreeSet;

    #[test]
    fn seeds_cover_every_shape_and_trigger_pair_and_a_majority_survives() {
        let (mut pairs, mut losses) = (BTreeSet::new(), BTreeSet::new());
        for seed in 0..200 {
            let knobs = Knobs::draw(&Options { seed, shares: true, ..Options::default() });
            knobs.check_encryption().unwrap();
            let shares = knobs.shares.as_ref().unwrap();
            let in_zone = |zone| knobs.storage[..knobs.roles].iter().filter(|host| host.zone == zone).count();
            assert!(2 * in_zone(shares.destroyed_zone) < knobs.roles && in_zone(WITNESS_ZONE) == 1);
            assert_ne!(knobs.storage[shares.spare].zone, shares.destroyed_zone);
            pairs.insert((shares.shape, shares.trigger));
            losses.extend(shares.loss);
        }
        assert_eq!((pairs.len(), losses.len()), (12, 5));
    }
}
