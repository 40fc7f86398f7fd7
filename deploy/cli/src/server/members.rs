//! Forms a cluster of the servers in `HAYLOFT_MEMBERS`, for platforms that start them all with the same configuration.
//!
//! The first server (the founder) creates the cluster and invites the others. A server that has lost its directory waits until `hayloft invite
//! --replace` is run on any other. Both sides derive the token ([`crate::ctl::member_token`]).

use super::options::{secret, variable};
use crate::client::Client;
use crate::ctl::machines;
use crate::ctl::member_token::{MemberTokens, roster_with_salt, salt};
use crate::local;
use crate::setup::unattended::Settings;
use crate::setup::{self, Address};
use anyhow::{Context as _, anyhow, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::future::join_all;
use hayloft_common::config::Secret;
use hayloft_common::installation::Installation;
use hayloft_proto::admin::RosterInfo;
use hayloft_proto::machines::unused_invitations;
use hayloft_proto::roster::{Invitation, Roster, Token};
use std::collections::BTreeSet;
use std::time::Duration;

const VARIABLE: &str = "HAYLOFT_MEMBERS";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Members {
    tokens: MemberTokens,
    own_index: usize,
    addresses: Vec<Address>,
    /// The default for addresses without a port.
    port: u16,
}

fn name_of(address: &Address) -> String {
    let is_ip = address.host().trim_matches(['[', ']']).parse::<std::net::IpAddr>().is_ok();
    setup::from_host(&if is_ip { address.host().replace('.', "-") } else { address.host().to_owned() })
}

/// Parses `HAYLOFT_MEMBERS`, if it is set.
fn read_declared() -> anyhow::Result<Option<(Vec<Address>, MemberTokens)>> {
    let Some(list) = variable(VARIABLE) else { return Ok(None) };
    let parse = |text: &str| {
        text.trim().parse().map_err(|error| anyhow!("{VARIABLE} has the entry {text:?}: {error}"))
    };
    let addresses = list.split(',').map(parse).collect::<anyhow::Result<Vec<Address>>>()?;
    let names: Vec<String> = addresses.iter().map(name_of).collect();
    ensure!(
        names.iter().collect::<BTreeSet<_>>().len() == names.len(),
        "the addresses in {VARIABLE} must differ in their first label, which becomes the machine's name"
    );
    let admin_token = secret("HAYLOFT_ADMIN_TOKEN")?
        .with_context(|| format!("{VARIABLE} needs the same HAYLOFT_ADMIN_TOKEN on every member"))?;
    Ok(Some((addresses, MemberTokens { names, admin_token: Secret::new(admin_token.expose().trim()) })))
}

/// The members of this environment, for `hayloft invite`. The server reports a declaration that is not valid.
pub fn member_tokens() -> Option<MemberTokens> {
    Some(read_declared().ok()??.1)
}

impl Members {
    /// `port` is the default for addresses without a port.
    pub(super) fn read(own_address: Option<&Address>, port: u16) -> anyhow::Result<Option<Self>> {
        let Some((addresses, tokens)) = read_declared()? else { return Ok(None) };
        let is_own = |address: &Address| {
            own_address.is_some_and(|own_address| {
                own_address.with_default_port(port) == address.with_default_port(port)
            })
        };
        let own_index = addresses
            .iter()
            .position(is_own)
            .with_context(|| format!("HAYLOFT_PUBLIC_ADDRESS must be one of the addresses in {VARIABLE}"))?;
        Ok(Some(Self { tokens, own_index, addresses, port }))
    }

    pub(super) fn own_name(&self) -> &str {
        &self.tokens.names[self.own_index]
    }

    pub(super) fn is_founder(&self) -> bool {
        self.own_index == 0
    }

    async fn roster_at(&self, member: &Address, settings: &Settings) -> anyhow::Result<RosterInfo> {
        let url = format!("http://{}:{}", member.host(), settings.admin_port);
        let client = Client::new(&url, Some(&self.tokens.admin_token), None)?;
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, roster_with_salt(&client)).await;
        Ok(response.with_context(|| format!("{url} does not answer"))??)
    }

    /// The roster of the first other member that answers.
    async fn roster_of_others(&self, settings: &Settings) -> anyhow::Result<RosterInfo> {
        let others = self.addresses.iter().enumerate().filter(|(index, _)| *index != self.own_index);
        let responses = join_all(others.map(|(_, member)| self.roster_at(member, settings))).await;
        responses.into_iter().min_by_key(Result::is_err).context("there is no other member")?
    }

    /// Whether this server must join rather than create the cluster. A founder that has lost its directory must.
    pub(super) async fn must_join(&self, settings: &Settings) -> bool {
        !self.is_founder() || self.roster_of_others(settings).await.is_ok()
    }

    /// Derives this member's join token. Fails until the member is invited.
    pub(super) async fn token(&self, settings: &Settings) -> anyhow::Result<Secret> {
        let (info, name) = (self.roster_of_others(settings).await?, self.own_name());
        let encoded = info.roster.as_ref().context("that cluster has no roster")?;
        let (roster, salt) = (Roster::decode(&BASE64.decode(encoded)?)?, info.member_salt.as_deref());
        // A join may have been interrupted after it had used its invitation.
        let used = settings.node_id()?.and_then(|node| roster.invitation_of(node));
        let unused = unused_invitations(&roster).map(|invited| &invited.invitation);
        let token = used.into_iter().chain(unused).find_map(|invitation| {
            let Invitation { key, registrar, expires_ms, .. } = *invitation;
            let registrar = &roster.member(registrar)?.name;
            let address = &self.addresses[self.tokens.names.iter().position(|name| name == registrar)?];
            let derive = |(salt, expires_ms)| {
                let (seed, addresses) =
                    (self.tokens.seed(name, salt, expires_ms), [address.with_default_port(self.port)]);
                Token::new(seed, roster.authority().root, addresses.into())
            };
            [(salt, Some(expires_ms)), (salt, None), (None, None)]
                .into_iter()
                .map(derive)
                .find(|token| token.key().id() == key)
        });
        let token = token.with_context(|| if info.machines.iter().any(|machine| machine.name == name) {
            format!(
                "{name} is a member, but its directory is empty. Mount its volume. If that is lost, run `hayloft invite {name} --replace` in \
                 the {} of any other member",
                if Installation::of(true) == Installation::Kubernetes { "pod" } else { "container" }
            )
        } else { format!("{} has not invited {name} yet", self.tokens.names[0])
        })?;
        Ok(Secret::new(token.to_text()))
    }

    /// Succeeds once the members are in the layout. On the founder, it also performs the steps that add them.
    pub(super) async fn assemble(&self, client: &Client, settings: &Settings) -> anyhow::Result<()> {
        if !self.is_founder() {
            let status = client.status().await?;
            let is_pending = status.nodes.iter().any(|node| {
                node.name() == Some(self.own_name()) && node.role.is_none() && node.staged_role.is_some()
            });
            ensure!(!is_pending, "the layout with {} has not been applied yet", self.own_name());
            return Ok(());
        }
        let (info, key_file) = (roster_with_salt(client).await?, settings.dir.join(local::RECOVERY_KEY));
        let mut expected = Vec::new();
        for name in &self.tokens.names[1..] {
            let machine = info.machines.iter().find(|machine| machine.name == *name);
            if machine.is_none() && info.invitations.iter().all(|invited| invited.name != *name) {
                ensure!(
                    key_file.exists(),
                    "{name} cannot be invited without the recovery key. Run `hayloft invite {name} --gateway`, and start it with that token"
                );
                let (seed, registrar) = (
                    self.tokens.seed(name, Some(salt(&info)?), None),
                    self.addresses[0].with_default_port(self.port),
                );
                machines::invite_member(client, name, &registrar, &key_file, seed).await?;
            }
            expected.extend(machine.is_none_or(|machine| !machine.removed).then(|| name.clone()));
        }
        machines::apply_joined(client, &expected, &[]).await.map(drop)
    }
}
