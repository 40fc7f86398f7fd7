//! Integration tests of storage nodes and their components. They share one binary, to save compile and link time.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

mod blocks_crash;
mod blocks_disk;
mod blocks_hang;
mod blocks_loss;
mod blocks_rates;
mod blocks_relayed;
mod blocks_repair;
mod blocks_replace;
mod blocks_scan;
mod blocks_store;
mod blocks_support;
mod blocks_trim;
mod blocks_upkeep;
mod cas_cluster;
mod cas_promises;
mod commit_group;
mod commit_jobs;
mod commit_throughput;
mod damaged_rows;
mod disk_changes;
mod disk_sleep;
mod engine_upkeep;
mod garbage;
mod garbage_cost;
mod k2v_cluster;
mod k2v_moves;
mod k2v_tables;
mod layout_driver;
mod long_backlog;
mod nodes_stay_equal;
mod reseal;
mod roles;
mod support;
mod sync_index;
mod sync_rows;
mod tables_list;
mod tables_order;
mod tables_recount;
mod tables_remove;
mod verify;
mod write_ahead;
