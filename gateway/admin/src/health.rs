//! Assesses the cluster's health and capacity. `hayloft status`, `hayloft health`, the admin API, metrics and the console all show its
//! result unchanged.
//!
//! [`Monitor`] gathers [`Facts`] from the storage nodes; [`assess`] is a pure function of them.

mod acceptance;
#[cfg(test)]
mod acceptance_tests;
#[cfg(test)]
mod advice_tests;
mod blocked_change;
#[cfg(test)]
mod blocked_change_tests;
mod capacity;
mod choices;
mod encryption;
#[cfg(test)]
mod evidence_tests;
mod facts;
mod feeds;
mod gauges;
mod hosts;
mod kind;
mod layout_commands;
mod layout_risks;
pub(crate) mod legacy;
mod links;
pub(crate) mod locked;
mod loss;
#[cfg(test)]
mod loss_tests;
mod losses;
#[cfg(test)]
mod machine_tests;
mod model;
mod monitor;
mod next_steps;
mod other_cluster;
mod pools;
pub(crate) mod problem;
mod problems;
pub(crate) mod readiness;
mod recovery;
#[cfg(test)]
mod recovery_tests;
mod registrar;
mod removal;
mod replacements;
mod routes;
#[cfg(test)]
mod share_tests;
mod shares;
mod shortfall;
mod single_points;
mod space;
mod spool;
mod spool_trend;
mod survey;
#[cfg(test)]
mod tests;
mod usage;
mod verdicts;
mod warnings;

pub use acceptance::Accepted;
pub use facts::{EncryptionFacts, Facts, NodeFacts, Split};
pub use gauges::set_gauges;
pub use model::assess;
pub use monitor::Monitor;
pub(super) use {
    blocked_change::{interrupted_replacement, relieved_by_queue},
    capacity::usable_metadata,
    encryption::{encryption_notes, encryption_state, encryption_status, rejected_rows},
    facts::{is_catching_up, is_plain_name, is_writable},
    feeds::unresolved_failures,
    kind::Kind,
    layout_risks::layout_warnings,
    links::zone_links,
    losses::unaccepted_losses,
    next_steps::has_live_majority,
    next_steps::next_steps,
    registrar::{AddressScope, choose_registrar},
    removal::{removal_ends_majority, removal_risks, removed_gateway_can_reach_quorum},
    replacements::{REPLACEMENTS_JOB, has_unrelated_changes, pending_replacements},
    routes::{bridged_routes, has_open_port},
    shortfall::{Shortfall, partition_bytes, shortfalls},
    spool::suggest_witness,
    survey::{all_feeds, bucket_feed},
    warnings::warnings,
};
