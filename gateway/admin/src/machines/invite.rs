//! The CreateInvitation endpoint. It validates the request, chooses a registrar (the node that the new machine will contact), and adds the
//! invitation to the roster (the signed membership list).

use super::{FULL_SCOPE, gateway_machines, replace};
use crate::health::{AddressScope, choose_registrar, encryption_state, is_plain_name};
use crate::state::AdminCaller;
use crate::{Admin, AdminError, AdminResult};
use hayloft_common::config::size::format_duration;
use hayloft_common::crypt::KeyState;
use hayloft_common::id::NodeId;
use hayloft_common::installation::Installation;
use hayloft_common::layout::Role;
use hayloft_gateway_http::date;
use hayloft_proto::admin::{CreateInvitation, CreatedInvitation, EncryptionState, RegistrarInfo};
use hayloft_proto::machines;
use hayloft_proto::roster::trust::TrustError;
use hayloft_proto::roster::{
    Grant, Invitation, MAX_ENTRIES_TO_INVITE, MAX_NAME, Roster, RosterMember, Statement, Token,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const DEFAULT_LIFETIME: Duration = Duration::from_hours(24);
const MAX_LIFETIME: Duration = Duration::from_hours(30 * 24);
/// The maximum number of addresses in an invitation. Each one makes the token longer.
const MAX_ADDRESSES: usize = 4;
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the checks that need no cluster state. Returns the grant (the machine's name, zone and roles) and the invitation's lifetime.
fn validate(request: &CreateInvitation) -> AdminResult<(Grant, Duration)> {
    if !is_plain_name(&request.name) || request.name.len() > MAX_NAME {
        return Err(AdminError::bad_request(format!(
            "the machine's name is invalid: use up to {MAX_NAME} ASCII letters, digits, hyphens, underscores and dots, and start with a letter or digit"
        )));
    }
    let zone = request.zone.clone().unwrap_or_else(|| request.name.clone());
    let grant = Grant {
        name: request.name.clone(),
        zone,
        storage: !request.bridge_only,
        gateway: request.gateway,
        witness: request.witness,
    };
    if request.witness && request.bridge_only {
        return Err(AdminError::bad_request(
            "a machine cannot be both a witness and only a bridge: a witness with an open port bridges too",
        ));
    }
    if !grant.is_valid() || grant.zone.trim() != grant.zone {
        return Err(AdminError::bad_request(format!(
            "the zone is invalid: use 1 to {MAX_NAME} bytes, without control characters or spaces at either end"
        )));
    }
    let lifetime = request.expires_in_secs.map_or(DEFAULT_LIFETIME, Duration::from_secs);
    if lifetime.is_zero() || lifetime > MAX_LIFETIME {
        return Err(AdminError::bad_request(format!(
            "an invitation must last between 1s and {}",
            format_duration(MAX_LIFETIME)
        )));
    }
    if request.addresses.len() > MAX_ADDRESSES
        || request.addresses.iter().any(|address| AddressScope::of(address).is_none())
    {
        return Err(AdminError::bad_request(format!(
            "the address is invalid: give up to {MAX_ADDRESSES} as HOST:PORT, such as paris.example.org:3901"
        )));
    }
    Ok((grant, lifetime))
}

fn check_roster(roster: &Roster, grant: &Grant, replaced: &[NodeId]) -> AdminResult<()> {
    if !roster.is_secret_retired() {
        let text = "machines cannot be invited while rpc_secret is accepted: finish the conversion with `hayloft init --existing --finish`";
        return Err(AdminError::conflict("ConversionUnfinished", text));
    }
    if roster.entries().len() >= MAX_ENTRIES_TO_INVITE {
        let text = format!(
            "no more machines can be invited: the roster has reached {MAX_ENTRIES_TO_INVITE} entries"
        );
        return Err(AdminError::conflict("RosterFull", text));
    }
    // A gateway that is added to a member keeps the member's name, so that one removal revokes both keys.
    let name = &grant.name;
    let gains_gateway =
        |member: &RosterMember| grant.gateway && member.name == *name && !member.role.is_gateway();
    if roster.members().any(|member| {
        member.name.eq_ignore_ascii_case(name) && !gains_gateway(member) && !replaced.contains(&member.id)
    }) {
        let text = format!(
            "a machine named `{name}` is already a member: choose another name, add --replace if it is lost, or first run `hayloft remove {name}`"
        );
        return Err(AdminError::conflict("MachineAlreadyExists", text));
    }
    Ok(())
}

/// Rejects a witness in a zone that has a storage node. Otherwise returns warnings about any other layout requirements that are not met.
fn check_witness(roles: &BTreeMap<NodeId, Role>, grant: &Grant) -> AdminResult<Vec<String>> {
    if !grant.witness {
        return Ok(Vec::new());
    }
    let zones: BTreeSet<&String> =
        roles.values().filter(|role| !role.witness).map(|role| &role.zone).collect();
    if zones.contains(&grant.zone) {
        return Err(AdminError::bad_request(format!(
            "zone {} has a storage node, which could fail together with the witness: put the witness at a third site, in a zone of its own",
            grant.zone
        )));
    }
    let mut warnings = Vec::new();
    if zones.len() != 2 {
        warnings.push(format!(
            "A witness needs storage nodes in exactly 2 other zones, but the layout has {}.",
            zones.len()
        ));
    }
    if let Some((node, _)) = roles.iter().find(|(_, role)| role.witness) {
        warnings.push(format!(
            "The layout can have only one witness. To replace the present one, run `hayloft node replace {} {}` after the join.",
            node.short(),
            grant.name
        ));
    }
    Ok(warnings)
}

fn address_warning(registrar: &RegistrarInfo) -> Option<String> {
    let from = match registrar.addresses.iter().filter_map(|address| AddressScope::of(address)).min()? {
        AddressScope::Public => return None,
        AddressScope::Private => "the same network or VPN",
        AddressScope::Loopback => "the same machine, or through a tunnel",
    };
    Some(format!(
        "The token names {}, which can be reached only from {from}.",
        registrar.addresses.join(", ")
    ))
}

fn warnings(
    is_member: bool,
    grant: &Grant,
    registrar: &RegistrarInfo,
    encryption: EncryptionState,
) -> Vec<String> {
    let mut all: Vec<String> = address_warning(registrar).into_iter().collect();
    if is_member {
        all.push(format!(
            "{} is a member already. This invitation adds only a gateway to it: use `hayloft join --no-storage`, or recreate its container with the token.",
            grant.name
        ));
    }
    if grant.storage && !grant.gateway && encryption == EncryptionState::Converting {
        all.push(
            "Existing data is still being encrypted. Give the machine a role only after `hayloft encryption --wait` has finished."
                .to_owned(),
        );
    }
    all
}

impl Admin {
    /// Warns of each address whose name has no record. A lookup that times out shows nothing.
    async fn resolution_warnings(&self, addresses: &[String], installation: Installation) -> Vec<String> {
        let net = &self.membership.cluster().env().net;
        let check = async |address: &String| {
            let error = tokio::time::timeout(RESOLVE_TIMEOUT, net.resolve(address)).await.ok()?.err()?;
            Some(format!(
                "The token names {address}, which does not resolve here ({error}). Check its DNS record, or correct {} and invite again.",
                installation.address_setting()
            ))
        };
        futures::future::join_all(addresses.iter().map(check)).await.into_iter().flatten().collect()
    }

    pub(crate) async fn create_invitation(
        &self,
        caller: &AdminCaller,
        request: CreateInvitation,
    ) -> AdminResult<CreatedInvitation> {
        caller.require(FULL_SCOPE, "invite a machine, which can store and delete data")?;
        let (mut grant, lifetime) = validate(&request)?;
        let (roster, facts) = self.refresh().await;
        let roster = roster.ok_or(TrustError::NoRoster)?;
        let replaced =
            if request.replace { replace::predecessors(&roster, &facts, &grant.name)? } else { Vec::new() };
        check_roster(&roster, &grant, &replaced)?;
        let mut roles = facts.staged.apply_to(facts.layout.newest());
        roles.retain(|node, _| !replaced.contains(node));
        grant.witness |= replaced.iter().any(|node| facts.layout.newest().is_witness(*node));
        let removed = roster.removed_members().filter(|member| replaced.contains(&member.id));
        let member = roster.members().chain(removed).find(|member| member.name == grant.name);
        if let Some(member) = member.filter(|_| request.zone.is_none()) {
            // A role's zone can differ from the one that the machine joined with.
            let role = replaced.iter().find_map(|node| facts.layout.newest().roles.get(node));
            grant.zone.clone_from(role.map_or(&member.zone, |role| &role.zone));
        }
        let witness_warnings = check_witness(&roles, &grant)?;
        let registrar = choose_registrar(&facts, &gateway_machines(&roster), &request.addresses).ok_or_else(|| {
            let text = format!(
                "no connected node has an address that a new machine could reach: start one, or forward a node's RPC port \
                 and {}, or give the address with --peer (`addresses`)",
                facts.installation.announce_port()
            );
            AdminError::conflict("NoRegistrar", text)
        })?;
        let earlier: Vec<&Invitation> = machines::unused_invitations(&roster)
            .map(|invited| &invited.invitation)
            .filter(|earlier| earlier.grant.name.eq_ignore_ascii_case(&grant.name))
            .collect();
        let expires_ms = self.announcer.wall_millis().saturating_add(lifetime.as_millis() as u64);
        let mut created = CreatedInvitation {
            id: None,
            token: None,
            name: grant.name.clone(),
            zone: grant.zone.clone(),
            gateway: grant.gateway,
            bridge_only: !grant.storage,
            witness: grant.witness,
            expires: date::iso(expires_ms),
            replaces: earlier.iter().map(|earlier| earlier.key).collect(),
            needs_recovery_key: grant.gateway || earlier.iter().any(|earlier| earlier.grant.gateway),
            encryption: encryption_state(&facts),
            warnings: [
                witness_warnings,
                self.resolution_warnings(&registrar.addresses, facts.installation).await,
                warnings(member.is_some() && !request.replace, &grant, &registrar, encryption_state(&facts)),
            ]
            .concat(),
            registrar,
            replaced_nodes: replaced,
        };
        if request.dry_run {
            return Ok(created);
        }
        if created.needs_recovery_key {
            let text = "only the recovery key can invite a machine with a gateway, or replace such an invitation: use `hayloft invite`";
            return Err(AdminError::conflict("NeedsRecoveryKey", text));
        }
        let (random, registrar) = (self.membership.cluster().env().random_bytes(), created.registrar.id);
        let token = Token::new(random, roster.authority().root, created.registrar.addresses.clone());
        let key = token.key().id();
        if !created.replaces.is_empty() {
            self.trust().sign(&roster.removal(created.replaces.clone()))?;
        }
        // `keys` stays at its default, because only an invitation for a gateway records the encryption key state.
        let invitation = Invitation {
            key,
            grant,
            registrar,
            expires_ms,
            keys: KeyState::default(),
            signed_nodes: roster.signed_nodes(),
        };
        self.trust().sign(&Statement::Invite(invitation))?;
        for &node in &created.replaced_nodes {
            self.trust().sign(&Statement::Replace { node, by: key })?;
        }
        let unconfirmed = self.deliver_roster().await.unconfirmed;
        let failure = |id: NodeId| unconfirmed.iter().find(|node| node.id == id);
        if let Some(node) = failure(registrar) {
            return Err(AdminError::unavailable(format!(
                "node {} did not save the invitation ({}): try again",
                node.name, node.error
            )));
        }
        created.warnings.extend(earlier.iter().filter_map(|earlier| failure(earlier.registrar)).map(
            |node| format!("Node {} has not yet heard that the earlier token is cancelled.", node.name),
        ));
        Ok(CreatedInvitation { id: Some(key), token: Some(token.to_text()), ..created })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn witness_invitation_checks_for_its_own_zone_and_two_storage_zones() {
        let role = |zone: &str, witness| Role { zone: zone.into(), capacity: 1, tags: Vec::new(), witness };
        let check = |roles: &[Role], name: &str| {
            let request =
                CreateInvitation { name: name.into(), witness: true, ..CreateInvitation::default() };
            let roles = (0..).map(|n| NodeId([n; 32])).zip(roles.iter().cloned()).collect();
            check_witness(&roles, &validate(&request).unwrap().0)
        };
        let roles = [role("a", false), role("b", false), role("c", true)];
        assert!(check(&roles[..2], "c").unwrap().is_empty());
        assert!(check(&roles[..2], "b").is_err());
        assert!(check(&roles[..1], "c").unwrap()[0].contains("the layout has 1"));
        assert!(check(&roles, "c").unwrap()[0].contains("hayloft node replace 02020202"));
    }

    #[test]
    fn requests_are_validated() {
        let named = |name: &str| CreateInvitation { name: name.into(), ..CreateInvitation::default() };
        let (grant, lifetime) = validate(&named("lyon-2.home")).unwrap();
        assert_eq!((grant.zone.as_str(), grant.storage, lifetime), ("lyon-2.home", true, DEFAULT_LIFETIME));
        let invalid =
            ["", "-x", "a b", "a;b", "é", &"a".repeat(MAX_NAME + 1)].map(named).into_iter().chain([
                CreateInvitation { zone: Some(String::new()), ..named("a") },
                CreateInvitation { zone: Some("a\nb".into()), ..named("a") },
                CreateInvitation { expires_in_secs: Some(0), ..named("a") },
                CreateInvitation { witness: true, bridge_only: true, ..named("a") },
                CreateInvitation { expires_in_secs: Some(u64::MAX), ..named("a") },
                CreateInvitation { addresses: vec!["no-port".into()], ..named("a") },
                CreateInvitation { addresses: vec!["a:1".into(); MAX_ADDRESSES + 1], ..named("a") },
            ]);
        for request in invalid {
            assert!(validate(&request).is_err(), "{request:?}");
        }
    }
}
