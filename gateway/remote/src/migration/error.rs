//! Why a step of a migration was refused.

use hayloft_gateway_data::DomainError;

#[derive(Debug, thiserror::Error)]
pub enum MigrationError {
    #[error("the bucket has no origin")]
    NoOrigin,
    #[error(
        "the origin was not removed, because not everything has been fetched yet. Wait, or give up the rest with --force"
    )]
    NotFilled,
    #[error(
        "the origin was not removed, because the verification failed ({examples}; differences: {count}). List them with `hayloft bucket origin verify`, or accept them with --force"
    )]
    NotVerified { count: usize, examples: String },
    #[error(transparent)]
    Domain(#[from] DomainError),
}
