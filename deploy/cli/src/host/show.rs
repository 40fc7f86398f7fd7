//! Text output for the person who hosts a storage node: state, space, traffic, disks, connections and the progress of leaving the cluster.

use crate::ctl::Report;
use crate::ctl::report::{ago, fields};
use crate::ctl::space::accounts;
use crate::ctl::table::{Table, printable};
use crate::instance::Instance;
use hayloft_common::config::bandwidth::human_rate;
use hayloft_common::config::hosting::HostSettings;
use hayloft_common::config::size::human_size;
use hayloft_proto::admin::TransferRate;
use hayloft_proto::membership::gateways;
use hayloft_storage::hosting::status::{ClusterState, HostStatus, LeaveProgress, PeerConnection, SpaceUsage};
use serde_json::json;

pub(super) fn report(status: &HostStatus, text: String) -> Report {
    let refusal = status.file_error.as_ref().map(|error| {
        format!("the node keeps its earlier settings until this is corrected: {}", printable(error.trim()))
    });
    Report { json: json!(status), text, refusal }
}

pub(super) fn stopped(settings: HostSettings, instance: &Instance) -> Report {
    let state = format!("stopped, or still starting. {}.", crate::local::start_advice(instance));
    let mut lines =
        vec![("Storage node", state), ("Space limit", settings.capacity.map_or("none".into(), human_size))];
    if settings.leaving {
        lines.push(("Leaving", "requested. Unless it has already said that the disks can be wiped, start the node: only then can it tell the owner, and find out whether its disks are still needed.".into()));
    }
    let json = json!({"state": "stopped", "space": {"limitBytes": settings.capacity}, "isLeaving": settings.leaving});
    Report { json, text: fields(&lines), refusal: None }
}

pub(super) fn status(status: &HostStatus) -> String {
    let (upload, download) = (rate_and_limit(status.traffic.upload), rate_and_limit(status.traffic.download));
    let summary = fields(&[
        ("Storage node", state(status)),
        ("Machine", status.name.clone()),
        ("Space", usage(status.space)),
        ("Traffic", format!("upload {upload}; download {download}")),
    ]);
    let mut disks = Table::new(&["Disk", ">Free", ">Size", "State"]);
    for disk in &status.disks {
        disks.row([
            disk.path.clone(),
            human_size(disk.available),
            human_size(disk.total),
            disk.trouble.clone().unwrap_or("good".into()),
        ]);
    }
    let mut connections = Table::new(&["Member", "Kind", "Connection"]);
    for peer in &status.connections {
        connections.row([
            peer.name.clone(),
            if peer.is_gateway { "gateway" } else { "node" }.into(),
            connection(peer),
        ]);
    }
    let footer = match status.leave_progress {
        LeaveProgress::NotRequested => {
            "The status of the cluster is shown on a gateway's machine.\n".to_owned()
        }
        _ => leave(status),
    };
    let warnings =
        status.warnings.iter().map(|text| ["Warning: ", &printable(text), "\n"].concat()).collect::<String>();
    format!(
        "{summary}{warnings}\n{disks}{}\n{}\n{footer}",
        account(status),
        connections.or_if_empty("No other member is known.\n")
    )
}

fn state(status: &HostStatus) -> String {
    let has_bad_disk = status.disks.iter().any(|disk| disk.trouble.is_some());
    match status.state {
        ClusterState::Removed => "removed. The owner has removed this machine from the cluster.",
        ClusterState::New => "cut off. It has not reached another node yet, and has no layout.",
        ClusterState::CutOff => "cut off. It cannot reach any other storage node: check the internet connection, then ask the owner. If all others are lost for good, the owner runs `hayloft recover --last-survivor` here.",
        ClusterState::Full if status.disks.iter().all(|disk| disk.trouble.is_some()) => "full. It takes no new data until the owner frees space, or its disks are enlarged.",
        _ if has_bad_disk => "degraded. A disk takes no new data: see below.",
        ClusterState::Unassigned => "connected, without a role in the layout. It receives no data.",
        ClusterState::Full => "full. It takes no new data until the owner frees space, or you run `hayloft capacity SIZE`.",
        ClusterState::Refilling => "refilling. It is fetching its data from the other nodes.",
        ClusterState::Unreachable => "unreachable. Another node cannot connect to it: check the forwarding of its port.",
        ClusterState::Healthy => "healthy",
    }
    .to_owned()
}

fn connection(peer: &PeerConnection) -> String {
    if let Some(seconds) = peer.last_seen_secs_ago.filter(|_| peer.is_gateway) {
        // A node reports this age for a gateway that has deregistered.
        let has_stopped = seconds >= gateways::RETENTION.as_secs();
        return if has_stopped { "stopped".to_owned() } else { format!("last heard {}", ago(seconds)) };
    }
    if !peer.is_connected {
        return peer.error.as_ref().map_or("DOWN".into(), |error| format!("DOWN: {error}"));
    }
    let via = peer.via.as_ref().map_or_default(|bridge| format!(" through {bridge}"));
    let time = peer.round_trip_ms.map_or_default(|ms| format!(", {ms} ms"));
    format!("connected{via}{time}")
}

fn usage(space: SpaceUsage) -> String {
    let limit = space
        .limit_bytes
        .map_or(", no limit".to_owned(), |limit| format!(" of {} offered", human_size(limit)));
    format!("{} used{limit}", human_size(space.used_bytes))
}

fn account(status: &HostStatus) -> String {
    accounts(status.account.map(|account| (status.name.clone(), account)))
}

pub(super) fn space(status: &HostStatus) -> String {
    let free = status.disks.iter().map(|disk| disk.available).sum();
    let note = match status.space.limit_bytes.map(|limit| limit.saturating_sub(status.space.used_bytes)) {
        Some(0) => "The node is full and takes no new data. It keeps what it has until the owner deletes or moves it.\n".to_owned(),
        Some(left) if left > free => format!("The disks have only {} free.\n", human_size(free)),
        _ => String::new(),
    };
    format!("Space: {}\n{note}{}", usage(status.space), account(status))
}

pub(super) fn changed_space(status: &HostStatus) -> String {
    space(status)
        + "\nThis machine's share of the data changes only when the owner changes its capacity in the layout.\n"
}

pub(super) fn leave(status: &HostStatus) -> String {
    let progress = match status.leave_progress {
        LeaveProgress::SafeToWipe => return safe_to_wipe(status),
        LeaveProgress::NotRequested => {
            return "This machine is not asking to leave. If the owner has already taken it out of the layout, only the owner can undo that.\n".into();
        }
        LeaveProgress::Unconfirmed => {
            return "Do not wipe the disks yet: this machine was removed before it saw that the other nodes hold all data. Keep them until \
                    the owner tells you that the layout change has finished and `hayloft verify` passes.\n".into();
        }
        LeaveProgress::WaitingForGateway => {
            "the request is saved, and the owner sees it as soon as a gateway contacts this node"
        }
        LeaveProgress::WaitingForOwner => {
            "the owner's gateway has the request, and the owner has yet to move the data"
        }
        LeaveProgress::Draining => "waiting until all other nodes confirm that they hold the data",
    };
    format!(
        "Leaving: {progress}.\nDo not wipe the disks yet, and keep the node running. Repeat `hayloft leave` to check, or withdraw with \
         `hayloft leave --cancel`.\n"
    )
}

fn safe_to_wipe(status: &HostStatus) -> String {
    let points =
        if status.recovery_points > 0 { " That also destroys this machine's recovery points." } else { "" };
    let relay_note = if status.state == ClusterState::Removed {
        ""
    } else {
        "If this machine has an open port or a gateway, others may connect through it: keep it running until the owner has removed it.\n"
    };
    format!("The other nodes hold all data, so the disks can be wiped.{points}\n{relay_note}")
}

pub(crate) fn rate_and_limit(TransferRate { bytes_per_sec, limit_bytes_per_sec }: TransferRate) -> String {
    let limit =
        limit_bytes_per_sec.map_or(", no limit".to_owned(), |limit| format!(" of {}", human_rate(limit)));
    human_rate(bytes_per_sec) + &limit
}
