//! Determines a console user's identity from an OpenID Connect provider's claims.
//!
//! Only a verified e-mail address can select an access key, because most providers let users choose any user name and enter any address.
//! Addresses and groups are matched separately, so that a group name cannot impersonate an address, or the reverse.

use hayloft_common::config::ConsoleConfig;
use hayloft_common::schema::setting::key_trust::has_group;
use serde_json::Value;

const GROUP_PREFIX: &str = "group:";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Identity {
    /// Named in `oidc_operators`. Holds the name used in the event log.
    Operator(String),
    /// Not an operator, with this verified e-mail address.
    User(String),
    /// Not an operator, and without a verified e-mail address.
    Unverified,
}

pub(super) struct IdentityRules {
    operator_emails: Vec<String>,
    operator_groups: Vec<String>,
    assume_email_verified: bool,
}

impl IdentityRules {
    pub(super) fn new(config: &ConsoleConfig) -> Self {
        let (mut operator_emails, mut operator_groups) = (Vec::new(), Vec::new());
        for entry in &config.oidc_operators {
            match entry.to_ascii_lowercase().strip_prefix(GROUP_PREFIX) {
                Some(group) => operator_groups.push(group.to_owned()),
                None => operator_emails.push(entry.clone()),
            }
        }
        Self { operator_emails, operator_groups, assume_email_verified: config.oidc_assume_email_verified }
    }

    pub(super) fn uses_groups(&self) -> bool {
        !self.operator_groups.is_empty()
    }

    /// Identifies a user. `sources` are that user's claims from the ID token and from the UserInfo response.
    pub(super) fn identify(&self, sources: &[Value]) -> Identity {
        let email = self.verified_email(sources);
        let is_listed =
            |email: &str| self.operator_emails.iter().any(|operator| operator.eq_ignore_ascii_case(email));
        let is_operator =
            email.is_some_and(is_listed) || sources.iter().any(|claims| self.has_operator_group(claims));
        match (email, is_operator) {
            (Some(email), true) => Identity::Operator(email.to_owned()),
            (Some(email), false) => Identity::User(email.to_owned()),
            (None, true) => {
                let claim = |name: &str| sources.iter().find_map(|claims| claims[name].as_str());
                let subject = claim("sub").unwrap_or_default();
                // Append the subject ID, because a user could choose another operator's name to impersonate them in the event log.
                Identity::Operator(format!("{} ({subject})", claim("preferred_username").unwrap_or("user")))
            }
            (None, false) => Identity::Unverified,
        }
    }

    fn verified_email<'a>(&self, sources: &'a [Value]) -> Option<&'a str> {
        let is_verified = |email: &&str| {
            // `email_verified` describes only the address in the same set of claims.
            let matching_claims = sources.iter().filter(|claims| claims["email"] == **email);
            let flags =
                matching_claims.map(|claims| &claims["email_verified"]).filter(|flag| !flag.is_null());
            // Amazon Cognito sends the flag as a string.
            let flags: Vec<bool> = flags.map(|flag| *flag == true || *flag == "true").collect();
            if flags.is_empty() { self.assume_email_verified } else { !flags.contains(&false) }
        };
        let emails = sources.iter().filter_map(|claims| claims["email"].as_str());
        emails.filter(|email| email.contains('@')).find(is_verified)
    }

    fn has_operator_group(&self, claims: &Value) -> bool {
        self.operator_groups.iter().any(|group| has_group(claims, group))
    }
}
