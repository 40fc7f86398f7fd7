//! The kinds of accident (machine failures and risky operator actions), and the generation of a random sequence of them from the seed.

use crate::commands::Command;
use crate::faults::draw::any;
use crate::net::HostId;
use crate::options::Redundancy;
use crate::world::World;
use rand::RngExt as _;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Accident {
    Stop(HostId),
    /// Stops every other storage node.
    StopOthers(HostId),
    StartAll,
    LoseDisks(HostId),
    /// The node loses its database and the mirror on its data disks.
    LoseMetadata(HostId),
    /// The node loses its database, and restores it from the mirror.
    LoseDatabase(HostId),
    /// All disks of the node return to a state from before one object was written and another was deleted.
    RollBack(HostId),
    /// A clone of the node runs concurrently for a while.
    Clone(HostId),
    /// The node and a gateway restart with their clocks years ahead, and lifecycle rules are applied.
    WrongClock(HostId),
    /// The operator replaces or removes the nodes that are down, and runs `skip-dead-nodes`.
    ReplaceStoppedNodes {
        accepts_loss: bool,
    },
    Remove {
        host: HostId,
        forces: bool,
    },
    TrustMetadata,
    Command(Command),
    FollowAdvice,
    ForceNewCluster(HostId),
}

impl Accident {
    pub(super) fn name(self) -> String {
        format!("{self:?}").chars().take_while(char::is_ascii_alphabetic).collect()
    }
}

/// Whether at most one node loses data.
pub(super) fn are_tolerated(accidents: &[Accident]) -> bool {
    use Accident as A;
    let mut damaged = accidents.iter().filter_map(|accident| match accident {
        A::LoseDisks(host)
        | A::LoseMetadata(host)
        | A::LoseDatabase(host)
        | A::RollBack(host)
        | A::Clone(host) => Some(host),
        _ => None,
    });
    damaged.next().is_none_or(|first| damaged.all(|host| host == first))
}

/// In a fifth of the runs with erasure coding: a node is replaced although it is only down, and has the last copies of what another has lost.
fn draw_hasty_replacement(world: &World, members: &[HostId]) -> Option<Vec<Accident>> {
    use Accident as A;
    let random = &mut world.rng("hasty replacement");
    (world.knobs.redundancy == Redundancy::Coding && random.random_bool(0.2)).then_some(())?;
    let stopped = any(random, members)?;
    let others: Vec<HostId> =
        members.iter().copied().filter(|host| world.zone(*host) != world.zone(stopped)).collect();
    let (loss, replace) =
        (A::LoseDisks(any(random, &others)?), A::ReplaceStoppedNodes { accepts_loss: false });
    // Repeating the stop keeps the node down long enough for the layout change to finish without it.
    Some(vec![A::Stop(stopped), loss, replace, A::Stop(stopped), A::Stop(stopped), A::StartAll])
}

/// Generates one to three failures, each of which the operator may react to. The sequence ends with all nodes running again.
pub(super) fn draw(world: &World) -> Vec<Accident> {
    use Accident as A;
    let Some(layout) = world.running_gateway(0).map(|daemon| daemon.membership.cluster().layout()) else {
        return Vec::new();
    };
    let members: Vec<HostId> =
        world.storage_hosts().filter(|host| layout.has_role(world.id(*host))).collect();
    if let Some(accidents) = draw_hasty_replacement(world, &members) {
        return accidents;
    }
    let (random, mut accidents) = (&mut world.rng("accidents"), Vec::new());
    for _ in 0..random.random_range(1..=3) {
        let Some(host) = any(random, &members) else { break };
        accidents.push(match random.random_range(0..13) {
            0..3 => A::LoseDisks(host),
            12 => A::LoseDatabase(host),
            3 => A::LoseMetadata(host),
            4 => A::RollBack(host),
            5 => A::Clone(host),
            6..8 => A::WrongClock(host),
            _ => A::Stop(host),
        });
        let has_stopped = accidents.iter().any(|earlier| matches!(earlier, A::Stop(_)));
        let has_lost_rows = accidents
            .iter()
            .any(|earlier| matches!(earlier, A::LoseMetadata(_) | A::LoseDatabase(_) | A::RollBack(_)));
        accidents.extend(match random.random_range(0..12) {
            0..3 => Some(A::FollowAdvice),
            3..6 if has_stopped => Some(A::ReplaceStoppedNodes { accepts_loss: random.random_bool(0.3) }),
            6 => any(random, &members).map(|host| A::Remove { host, forces: random.random_bool(0.5) }),
            7 => Command::draw(world, random).map(A::Command),
            8..10 if has_lost_rows => Some(A::TrustMetadata),
            _ => None,
        });
    }
    let Some(host) = any(random, &members) else { return accidents };
    accidents.extend(match random.random_range(0..8) {
        0 => vec![A::StartAll, A::ForceNewCluster(host)],
        1 => vec![A::StopOthers(host), A::ForceNewCluster(host), A::StartAll],
        2 => vec![A::StartAll, A::FollowAdvice],
        3 => vec![A::StopOthers(host), A::RollBack(host), A::ForceNewCluster(host), A::StartAll],
        _ => vec![A::StartAll],
    });
    accidents
}
