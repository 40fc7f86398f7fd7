//! The join tokens of the servers in `HAYLOFT_MEMBERS`. They need no distribution, because the inviting and the joining side both derive them.
//!
//! The inputs are the admin token, and a salt that gateways show for that token. Without the salt, any member could test guesses of the token
//! against the roster.

use crate::client::{Client, ClientError};
use anyhow::Context as _;
use hayloft_common::config::Secret;
use hayloft_common::sha256::Sha256;
use hayloft_proto::admin::{Endpoint, RosterInfo};

/// What a member's tokens are derived from. It is secret.
#[derive(Clone, Debug)]
pub struct MemberTokens {
    /// The names of all members.
    pub names: Vec<String>,
    pub admin_token: Secret,
}

pub(crate) async fn roster_with_salt(client: &Client) -> Result<RosterInfo, ClientError> {
    Ok(client.get_as(Endpoint::GetRoster, &[("showMemberSalt", "true")]).await?.1)
}

pub(crate) fn salt(info: &RosterInfo) -> anyhow::Result<&str> {
    info.member_salt.as_deref().context("the gateway lacks the cluster's keys, or has another admin token")
}

impl MemberTokens {
    /// A founder of release 0.4 has no salt. The invitation of a successor also gives its expiry, because a token admits only one machine.
    pub(crate) fn seed(&self, name: &str, salt: Option<&str>, expires_ms: Option<u64>) -> [u8; 16] {
        let expiry = expires_ms.map(|at| at.to_string());
        let parts = ["hayloft member token", name, self.admin_token.expose()].into_iter().chain(salt);
        let digest = Sha256::digest(parts.chain(expiry.as_deref()).collect::<Vec<_>>().join("\n"));
        std::array::from_fn(|at| digest[at])
    }
}
