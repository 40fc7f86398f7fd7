//! Admin API endpoints for the roster, the cluster's signed membership list. They list, invite and remove machines, import entries signed
//! with the recovery key, and run the review that follows a gateway's removal.

mod inventory;
mod invite;
mod remove;
pub(super) mod replace;
mod review;
mod revocation;
mod signatures;

use super::announce;
use super::health::Facts;
use super::state::AdminCaller;
use super::{Admin, AdminError, AdminResult};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hayloft_common::capability::OldMember;
use hayloft_common::crypt::{KeyState, PLAINTEXT};
use hayloft_common::id::NodeId;
use hayloft_gateway_http::date;
use hayloft_proto::admin::{
    Endpoint, ImportRoster, OpenInvitation, RosterDelivery, RosterInfo, SecretUser, UnconfirmedNode,
};
use hayloft_proto::machines::{machines, unused_invitations};
use hayloft_proto::message::membership::GatewayInfo;
use hayloft_proto::roster::trust::{Trust, TrustError};
use hayloft_proto::roster::{Invited, Roster, RosterError, Statement};
use http::StatusCode;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The scope needed to add a member or import a roster: a new member can obtain all data, and the first roster decides who owns the cluster.
const FULL_SCOPE: &str = "*";

impl From<RosterError> for AdminError {
    fn from(error: RosterError) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "InvalidRoster", error.to_string())
    }
}

impl From<TrustError> for AdminError {
    fn from(error: TrustError) -> Self {
        match error {
            TrustError::Roster(error) => error.into(),
            TrustError::NoRoster => Self::conflict("NoRoster", error.to_string()),
            TrustError::NotEnrolled => Self::conflict("NeedsRecoveryKey", error.to_string()),
            other => Self::internal(other.to_string()),
        }
    }
}

fn decode_base64(text: &str) -> AdminResult<Vec<u8>> {
    BASE64.decode(text).map_err(|_| AdminError::bad_request("`roster` is not standard base 64"))
}

fn decode_roster(encoded: &str) -> Option<Roster> {
    Roster::decode(&BASE64.decode(encoded).ok()?).ok()
}

fn gateway_machines(roster: &Roster) -> BTreeSet<&str> {
    roster.gateways().map(|member| member.name.as_str()).collect()
}

/// Whether a daemon can connect only with `rpc_secret`.
fn needs_secret(roster: &Roster, id: NodeId) -> bool {
    roster.member(id).is_none() && !roster.is_removed(id)
}

/// Fails if any member still needs `rpc_secret`. `unenrolled` names the members that are not in the roster.
fn refuse_if_secret_is_needed(unenrolled: &[String]) -> AdminResult<()> {
    if unenrolled.is_empty() {
        return Ok(());
    }
    let text = format!(
        "rpc_secret cannot be retired, because the secret is still needed by {}: run `hayloft init --existing` on each of their \
         machines, and restart the daemons there",
        unenrolled.join(", ")
    );
    Err(AdminError::conflict("SecretInUse", text))
}

impl Admin {
    pub(super) fn trust(&self) -> &Arc<Trust> {
        self.membership.cluster().pool().trust()
    }

    /// The name of the machine with this key, removed or not.
    pub(super) fn machine_name(&self, id: NodeId) -> Option<String> {
        let roster = self.trust().roster()?;
        let member = roster.member(id).or_else(|| roster.removed_members().find(|member| member.id == id));
        member.map(|member| member.name.clone())
    }

    /// Collects the rosters and reports of all nodes, so that a decision is based on current state.
    async fn refresh(&self) -> (Option<Arc<Roster>>, Facts) {
        // Ignore unreachable nodes here. `deliver_roster` reports them after a change.
        futures::future::join(self.membership.sync_roster_everywhere(), self.membership.round()).await;
        self.monitor.poll_nodes().await;
        (self.trust().roster(), self.monitor.facts())
    }

    /// Sends this gateway's roster to all storage nodes.
    async fn deliver_roster(&self) -> RosterDelivery {
        let replies = self.membership.sync_roster_everywhere().await.into_iter();
        let mut results: BTreeMap<NodeId, Result<(), String>> =
            replies.map(|(id, result)| (id, result.map_err(|error| error.to_string()))).collect();
        if let Some(roster) = self.trust().roster() {
            for member in roster.members().filter(|member| !member.role.is_gateway()) {
                results
                    .entry(member.id)
                    .or_insert_with(|| Err("this gateway has not heard from it".to_owned()));
            }
        }
        let mut delivery = RosterDelivery::default();
        for (id, result) in results {
            match result {
                Ok(()) => delivery.confirmed.push(id),
                Err(error) => {
                    delivery.unconfirmed.push(UnconfirmedNode { id, name: self.name_of(id), error });
                }
            }
        }
        delivery
    }

    pub(super) async fn roster_info(&self, call: &crate::Call) -> RosterInfo {
        let ((roster, facts), gateways) =
            futures::future::join(self.refresh(), self.announcer.gateways(false)).await;
        let gateways: Vec<_> = gateways.running().collect();
        let secret_retired = roster.as_ref().is_some_and(|roster| roster.is_secret_retired());
        let shows_salt = call.flag("showMemberSalt") && matches!(call.caller, AdminCaller::Master);
        let mut info = RosterInfo {
            member_salt: self
                .trust()
                .shared_keys("hayloft member salt")
                .first()
                .filter(|_| shows_salt)
                .map(|salt| BASE64.encode(salt)),
            roster: None,
            cluster_id: self.trust().cluster(),
            secret_retired,
            requires_signatures: Some(self.trust().requires_signatures()),
            signature_obstacles: self.signature_obstacles(),
            gateway_id: self.announcer.id(),
            machines: Vec::new(),
            invitations: Vec::new(),
            registrar: None,
            using_secret: known_daemons(&facts, &gateways),
        };
        info.using_secret.retain(|daemon| self.trust().role_of(daemon.id) == Ok(None));
        if let Some(roster) = roster {
            let is_up =
                |id: NodeId| facts.is_connected(id) || gateways.iter().any(|gateway| gateway.id == id);
            info.roster = Some(BASE64.encode(roster.encode()));
            info.machines = machines(&roster, is_up);
            info.machines.retain(|machine| {
                !machine.removed || machine.node.is_some_and(|id| facts.layout.has_role(id))
            });
            let roles = facts.staged.apply_to(facts.layout.newest());
            for machine in &mut info.machines {
                if let Some(count) = &mut machine.pool_size {
                    *count = gateways.iter().filter(|gateway| Some(gateway.id) == machine.gateway).count();
                }
                machine.witness = machine.node.is_some_and(|id| {
                    roles.get(&id).map_or_else(|| facts.layout.newest().is_witness(id), |role| role.witness)
                });
            }
            info.invitations = open_invitations(&roster, self.announcer.wall_millis());
            info.registrar = super::health::choose_registrar(&facts, &gateway_machines(&roster), &[]);
        }
        info
    }

    pub(super) async fn import_roster(&self, call: &crate::Call) -> AdminResult<RosterDelivery> {
        let request: ImportRoster = call.json()?;
        call.caller.require(FULL_SCOPE, "import a roster")?;
        let bytes = decode_base64(&request.roster)?;
        // Refresh first, because a node may already hold a roster with a different root key, which could never merge with this one.
        let (before, facts) = self.refresh().await;
        if !facts.is_any_connected() {
            return Err(AdminError::unavailable(
                "no storage node is reachable, so the roster was not imported",
            ));
        }
        let after =
            if let Some(before) = &before { before.merged(&bytes)? } else { self.first_roster(&bytes)? };
        if before.is_none() {
            // The signer of the first roster becomes the owner, and can then remove any node.
            self.require_owner(Endpoint::ImportRoster, call).await?;
        }
        if let Some(before) = &before {
            self.check_revocations(before, &after)?;
        }
        crate::encryption::check_key_change(before.as_deref(), &after)?;
        if after.requires_signatures() {
            self.check_signature_switch()?;
        }
        if after.is_secret_retired() && !before.is_some_and(|before| before.is_secret_retired()) {
            self.check_retirement(&after, &facts)?;
            self.check_other_gateways(&after).await?;
        }
        self.trust().learn(&bytes)?;
        let delivery = self.deliver_roster().await;
        self.layout.endorse().await;
        Ok(delivery)
    }

    fn first_roster(&self, bytes: &[u8]) -> AdminResult<Roster> {
        let roster = Roster::decode(bytes)?;
        if roster.authority().cluster != self.trust().cluster() {
            return Err(RosterError::OtherAuthority.into());
        }
        if roster.members().next().is_none() {
            return Err(AdminError::bad_request("the first roster must have a member"));
        }
        Ok(roster)
    }

    /// Checks that retiring `rpc_secret`, which cannot be undone, will not disconnect this gateway or a node that holds data.
    fn check_retirement(&self, roster: &Roster, facts: &Facts) -> AdminResult<()> {
        let is_unenrolled = |id: &NodeId| needs_secret(roster, *id);
        let nodes = facts.layout.storage_nodes().into_iter().filter(is_unenrolled);
        let nodes = nodes.map(|id| format!("node {}", self.name_of(id)));
        let unenrolled: Vec<String> =
            nodes.chain(is_unenrolled(&self.announcer.id()).then(|| "this gateway".to_owned())).collect();
        refuse_if_secret_is_needed(&unenrolled)
    }

    /// Fails unless the nodes confirm that every running gateway is in the roster.
    async fn check_other_gateways(&self, roster: &Roster) -> AdminResult<()> {
        // Wait for one announcement interval, so that a gateway that has just started is included.
        tokio::time::sleep(announce::INTERVAL + announce::DEADLINE).await;
        let gateways = self.announcer.gateways(false).await;
        if !gateways.is_cluster_wide {
            return Err(AdminError::unavailable(
                "rpc_secret was not retired, because no node said which gateways are running: try again",
            ));
        }
        let unenrolled: Vec<String> = gateways
            .running()
            .filter(|gateway| needs_secret(roster, gateway.id))
            .map(|gateway| format!("the gateway on {} ({})", gateway.hostname, gateway.id.short()))
            .collect();
        refuse_if_secret_is_needed(&unenrolled)
    }

    /// Whether this gateway's roster already contains every entry of the base64 roster `encoded`.
    pub(super) fn has_roster(&self, encoded: &str) -> bool {
        let both = decode_roster(encoded).zip(self.trust().roster());
        both.is_some_and(|(imported, known)| imported.entries().all(|entry| known.contains(entry)))
    }

    /// Describes, for the event log, the entries of the base64 roster `encoded` that this gateway does not have yet.
    pub(super) fn roster_additions(&self, encoded: &str) -> Vec<String> {
        let Some(imported) = decode_roster(encoded) else {
            return Vec::new();
        };
        let (known, keys) = (self.trust().roster(), self.trust().key_state());
        let new =
            imported.entries().filter(|entry| !known.as_ref().is_some_and(|known| known.contains(entry)));
        // A machine has a key for each of its daemons, but is named once.
        let owners = |keys: Vec<NodeId>| {
            let owner = |key: NodeId| {
                let member = known.as_ref().and_then(|known| known.member(key)).or(imported.member(key));
                let invited = known.as_ref().and_then(|known| known.invitation(key));
                match (member, invited) {
                    (Some(member), _) if imported.is_pool(key) => format!("the pool \"{}\"", member.name),
                    (Some(member), _) => format!("the machine \"{}\"", member.name),
                    (None, Some(invited)) => {
                        format!("the invitation for \"{}\"", invited.invitation.grant.name)
                    }
                    (None, None) => self.name_of(key),
                }
            };
            let names: BTreeSet<String> = keys.into_iter().map(owner).collect();
            Vec::from_iter(names).join(" and ")
        };
        let describe = |statement| match statement {
            Statement::Add(grant, keys) if keys.iter().any(|key| imported.is_pool(key)) => {
                Some(format!("add the gateway pool \"{}\"", grant.name))
            }
            Statement::Add(grant, _) => Some(format!("add the machine \"{}\"", grant.name)),
            Statement::Invite(invitation) => {
                let gateway = if invitation.grant.gateway { " with a gateway" } else { "" };
                Some(format!("invite the machine \"{}\"{gateway}", invitation.grant.name))
            }
            Statement::Remove { keys: revoked, .. } => {
                Some(format!("revoke {}", owners(revoked.into_iter().collect())))
            }
            Statement::RetireSecret => Some("retire rpc_secret".to_owned()),
            Statement::NewKey(new) => Some(describe_new_key(keys, new.state)),
            Statement::WrapKey { wrapped_keys, .. } => Some(format!(
                "give the key to {}",
                owners(wrapped_keys.iter().map(|(gateway, _)| *gateway).collect())
            )),
            Statement::RetireKeys { .. } => Some("retire the earlier key generations".to_owned()),
            Statement::RequireSignatures { .. } => Some("require signed layouts".to_owned()),
            Statement::Review(review) if review.pauses_clients => {
                Some("pause clients for a review".to_owned())
            }
            Statement::Review(_) => Some("start a review".to_owned()),
            Statement::Replace { node, .. } => Some(format!("replace the node of {}", owners(vec![node]))),
            Statement::Choose(choice) => {
                Some(format!("choose the layout of {}", owners(choice.nodes.into_iter().collect())))
            }
            Statement::Admit { .. } | Statement::Confirm { .. } | Statement::Pool { .. } => None,
        };
        new.filter_map(|entry| describe(entry.statement()?)).collect()
    }
}

fn open_invitations(roster: &Roster, now_ms: u64) -> Vec<OpenInvitation> {
    let to_api = |Invited { invitation, .. }: &Invited| OpenInvitation {
        id: invitation.key,
        name: invitation.grant.name.clone(),
        zone: invitation.grant.zone.clone(),
        gateway: invitation.grant.gateway,
        bridge_only: !invitation.grant.storage,
        witness: invitation.grant.witness,
        expires: date::iso(invitation.expires_ms),
        expired: invitation.expires_ms <= now_ms,
    };
    let mut all: Vec<OpenInvitation> = unused_invitations(roster).map(to_api).collect();
    all.sort_by(|a, b| a.name.cmp(&b.name));
    all
}

fn describe_new_key(before: KeyState, new: KeyState) -> String {
    if !before.is_encrypted() {
        return "encrypt the cluster".to_owned();
    }
    let readmitted = match new.oldest {
        oldest if oldest >= before.oldest => "",
        PLAINTEXT => " and accept plaintext again",
        _ => " and accept retired generations again",
    };
    format!("rotate the keys to generation {}{readmitted}", new.newest)
}

/// The known nodes and the running gateways, including those of releases that do not announce themselves.
fn known_daemons(facts: &Facts, gateways: &[GatewayInfo]) -> Vec<SecretUser> {
    let nodes =
        facts.nodes.iter().map(|(id, node)| (*id, (node.hostname.clone().unwrap_or_default(), false)));
    let gateways = gateways.iter().map(|gateway| (gateway.id, (gateway.hostname.clone(), true)));
    let old =
        facts.unavailable.iter().flat_map(|refusal| &refusal.members).filter_map(|member| match member {
            OldMember::Gateway { id, host } => Some((*id, (host.clone(), true))),
            OldMember::Node { .. } => None,
        });
    let all: BTreeMap<NodeId, (String, bool)> = nodes.chain(old).chain(gateways).collect();
    all.into_iter().map(|(id, (hostname, is_gateway))| SecretUser { id, hostname, is_gateway }).collect()
}
